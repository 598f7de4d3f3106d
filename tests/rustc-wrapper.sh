#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER in `./dev`: compiles test programs without optimization.
#
# Optimizing them takes minutes and saves seconds, and a cargo profile cannot single them out. The
# libraries that they link, `pando`, the simulation and the model test stay optimized.
if [[ " $* " == *" --test "* && "$CARGO_CRATE_NAME" != @(sim|model) ]]; then
  exec "$@" -C opt-level=0
fi
exec "$@"
