"""The implementation of the library. Any release may change what is in here."""
