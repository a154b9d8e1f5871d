//! Instruction budgets: catches performance regressions by counting a real process's instructions with callgrind.
//!
//! Unlike time, an instruction count barely depends on machine load. The processes are test builds, so the counts compare
//! one build with the next and do not describe a release build. A budget is at most a third above the measurement
//! when it was set. Lower a budget after an optimization; justify an increase in its commit message.

mod callgrind;
mod grpc;
mod proxy;
mod server;
