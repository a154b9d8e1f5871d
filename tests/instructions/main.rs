//! Instruction budgets: catches performance regressions by counting a real process's instructions with callgrind.
//!
//! Unlike time, an instruction count barely depends on machine load. Each budget has two values: for a test build, and
//! for the packaged binary, which `--full` counts. A budget is at most a third above the measurement when it was set.
//! Lower a budget after an optimization; justify an increase in its commit message.

mod callgrind;
mod grpc;
mod proxy;
mod server;
