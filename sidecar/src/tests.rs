//! Tests that span the modules of the sidecar.

#[cfg(test)]
mod lifecycle;
#[cfg(test)]
mod pod;
#[cfg(test)]
mod ports;
#[cfg(test)]
mod proxy;
#[cfg(test)]
mod restart;
#[cfg(test)]
mod restore;
