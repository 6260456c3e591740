#!/usr/bin/env bash
# Compiles our own crates in CI and in `make lint`; cargo calls it as RUSTC_WORKSPACE_WRAPPER.
#
# Clippy lints while it compiles, so no crate passes the compiler twice. The library `sched-core` is
# optimised a little, because the random tests spend their time in it. For the other crates, that
# costs more than it saves.
#
# This needs bash: dash drops variables whose name has a hyphen, such as
# CARGO_BIN_EXE_sched-supervise-8.
case " $* " in
    *" --test "*) ;;
    *" --crate-name sched_core "*) set -- "$@" -Copt-level=1 -Cdebug-assertions=on -Clto=off ;;
esac
exec clippy-driver "$@"
