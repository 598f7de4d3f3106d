#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER in `./dev`: settings for tests that no cargo profile can express.
#
# CI builds each crate once. That is a third cheaper in one codegen unit, without incremental state.
if [[ "${CI:-}" == true && " $* " == *" -C incremental="* ]]; then
  words=()
  for word in "$@"; do
    [[ "$word" == @(incremental|codegen-units)=* ]] && word=codegen-units=1
    words+=("$word")
  done
  set -- "${words[@]}"
fi
# Test programs are not optimized: that takes minutes and saves seconds. The libraries that they
# link stay optimized, and so do the programs that compute much themselves.
if [[ " $* " == *" --test "* && "$CARGO_CRATE_NAME" != @(sim|model|pando_tests) ]]; then
  exec "$@" -C opt-level=0
fi
# The tests start their `pando` thousands of times. At a fixed address it needs no relocations.
if [[ "${CARGO_BIN_NAME:-}" == pando && " $* " == *" debug-assertions=on "* ]]; then
  exec "$@" -C relocation-model=static
fi
exec "$@"
