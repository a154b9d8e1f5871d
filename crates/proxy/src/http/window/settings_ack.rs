//! Withholds from h2 the peer's acknowledgement of narrower windows, until the frames that it overtook have arrived.
//!
//! Clients such as Go's take a stream's window before they lock their socket, so DATA frames of the old size can follow
//! the acknowledgement. h2 would reset those streams.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::time::{Instant, Sleep, sleep};

use super::Window;
use crate::http::frame_headers::{CONTINUATION, DATA, END_HEADERS, FrameHeader, HEADERS, SETTINGS};
use crate::http::http2_body::SMALL_FRAME;

const ACK: [u8; 9] = [0, 0, 0, SETTINGS, 1, 0, 0, 0, 0];
/// The silence after which no such frame is expected. Streams that have used their window wait for as long.
const GRACE: Duration = Duration::from_millis(100);
/// The longest wait, whatever arrives.
const WITHHELD_MAX: Duration = Duration::from_secs(1);

/// Follows the frames that one connection receives.
#[derive(Default)]
pub(in crate::http) struct SettingsAck {
    phase: Phase,
    last_stream: u32,
    is_in_header_block: bool,
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Withheld {
        last_stream: u32,
        deadline: Instant,
        grace: Pin<Box<Sleep>>,
    },
    /// h2 has read all of it but these bytes.
    Passing(&'static [u8]),
}

impl SettingsAck {
    #[inline]
    pub(in crate::http) fn inspect(&mut self, mut frame: FrameHeader<'_>, window: &Window) {
        match frame.kind() {
            DATA => {
                if let Phase::Withheld { last_stream, deadline, grace } = &mut self.phase
                    && frame.stream() <= *last_stream
                    && frame.length() >= SMALL_FRAME
                {
                    grace.as_mut().reset((Instant::now() + GRACE).min(*deadline));
                }
            }
            HEADERS | CONTINUATION => {
                self.last_stream = self.last_stream.max(frame.stream());
                self.is_in_header_block = frame.flags() & END_HEADERS == 0;
            }
            SETTINGS if *frame.bytes != ACK => window.set_urgent(true),
            SETTINGS if window.acknowledge() => {
                self.phase = if frame.hide() {
                    Phase::Withheld {
                        last_stream: self.last_stream,
                        deadline: Instant::now() + WITHHELD_MAX,
                        grace: Box::pin(sleep(GRACE)),
                    }
                } else {
                    Phase::Passing(&[])
                };
            }
            _ => {}
        }
    }

    /// Returns true once when the acknowledgement is due. Call it between two frames.
    #[inline]
    pub(in crate::http) fn poll_due(&mut self, cx: &mut Context<'_>) -> bool {
        let Phase::Withheld { grace, .. } = &mut self.phase else { return false };
        if self.is_in_header_block || grace.as_mut().poll(cx).is_pending() {
            return false;
        }

        self.phase = Phase::Passing(&ACK);
        true
    }

    /// Whether the acknowledgement is due although the socket is not idle.
    #[inline]
    pub(in crate::http) fn is_overdue(&self) -> bool {
        matches!(self.phase, Phase::Withheld { deadline, .. } if deadline <= Instant::now())
    }

    /// Passes a due acknowledgement to h2. Returns whether it has filled `space`.
    #[inline]
    pub(in crate::http) fn read(&mut self, space: &mut ReadBuf<'_>) -> bool {
        let Phase::Passing(rest @ [_, ..]) = &mut self.phase else { return false };
        let (now, later) = rest.split_at(rest.len().min(space.remaining()));

        space.put_slice(now);
        *rest = later;
        true
    }

    /// Returns true once after h2 has applied narrower windows. Call it when h2 reads.
    #[inline]
    pub(in crate::http) fn take_applied(&mut self) -> bool {
        let is_applied = matches!(self.phase, Phase::Passing([]));
        if is_applied {
            self.phase = Phase::Idle;
        }
        is_applied
    }
}
