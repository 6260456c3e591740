"""Runs the tests of all languages (`make test`) and the proofs (`make prove`).

It needs only the standard library of Python 3.11.

| module      | purpose                                                  |
|-------------|----------------------------------------------------------|
| `tiers`     | the three tiers, and the comments that put tests in them |
| `selection` | what `ONLY=…` selects                                    |
| `rust`      | finds, compiles and lists the Rust tests                 |
| `libraries` | the tests in Python and Node.js                          |
| `processes` | runs test processes side by side, and counts their cost  |
| `report`    | what `make test` prints                                  |
| `test`      | the program behind `make test`                           |
| `parts`     | the parts of `make prove`                                |
| `records`   | which parts have passed, and on which inputs             |
| `prove`     | the program behind `make prove`                          |
"""

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]


class RunnerError(Exception):
    """A mistake in the arguments or in the checkout, with a message for the user."""
