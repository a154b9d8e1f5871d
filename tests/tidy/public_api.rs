//! Every public path of a release must keep compiling. Building these modules is the test.
//!
//! Releases 0.4.0 (806f2001), 0.5.0 (af011de1) and 0.6.0 (9bfdda61) have no module: every path that they added is hidden,
//! and so internal.

#![allow(unused_imports, reason = "importing is the test")]

mod release_0_1_0;
mod release_0_2_0;
mod release_0_3_0;
mod shapes;
