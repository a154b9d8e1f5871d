//! Tests that span the modules of the proxy.

#[cfg(test)]
mod edges;
#[cfg(test)]
mod guards;
#[cfg(test)]
mod http;
#[cfg(test)]
mod jwt;
#[cfg(test)]
mod other_ports;
#[cfg(test)]
mod pool;
#[cfg(test)]
mod ports;
#[cfg(test)]
mod rejections;
#[cfg(test)]
mod requests;
#[cfg(test)]
mod reuse;
#[cfg(test)]
mod sick_instances;
#[cfg(test)]
pub(crate) mod spans;
#[cfg(test)]
mod tcp;
#[cfg(test)]
mod telemetry;
