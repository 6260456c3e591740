#!/bin/sh
# Compiles our own crates in CI and in `make lint`; cargo calls it as RUSTC_WORKSPACE_WRAPPER.
#
# Clippy lints while it compiles, so no crate passes the compiler twice. The library `sched-core` is
# optimised a little, because the random tests spend their time in it. For the other crates, that
# costs more than it saves.
case " $* " in
    *" --test "*) ;;
    *" --crate-name sched_core "*) set -- "$@" -Copt-level=1 -Cdebug-assertions=on -Clto=off ;;
esac
exec clippy-driver "$@"
