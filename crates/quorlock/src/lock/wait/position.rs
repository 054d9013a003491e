//! Combines the nodes' opinions of a queue entry into the position of its call.

/// What one node says about an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opinion {
    /// The node has not been asked, has not replied, or has said that its reply is outdated.
    Unknown,
    /// The node is unreachable, or cannot store the queue.
    Unavailable,
    Behind,
    /// Another call is ahead, but it began at about the same time.
    Close,
    Front,
}

/// The position of a call in the nodes' queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// More replies are needed.
    Unknown,
    Behind,
    Front,
    /// Too few nodes can store the queue.
    NoQueue,
}

/// Returns the position in a queue that only its home node stores.
pub(super) fn on_home(opinion: Opinion) -> Position {
    match opinion {
        Opinion::Unknown => Position::Unknown,
        Opinion::Unavailable => Position::NoQueue,
        Opinion::Behind | Opinion::Close => Position::Behind,
        Opinion::Front => Position::Front,
    }
}

/// Returns the position in a queue that is spread over all nodes.
///
/// Any two quorums share a node, so a call that a quorum puts at the front has no older rival. Each
/// node estimates by itself when a call began, so the nodes may disagree about calls that began
/// close together. Both of them are then at the front, instead of neither.
///
/// A call that a quorum has not put at the front is behind until another reply changes that. The
/// remaining nodes may be silent, and a writer must not keep blocking readers in the meantime.
pub(super) fn on_quorum(opinions: &[Opinion], quorum: usize) -> Position {
    let count = |opinion| opinions.iter().filter(|it| **it == opinion).count();
    let available = opinions.len() - count(Opinion::Unavailable);
    let answered = available - count(Opinion::Unknown);
    let front = count(Opinion::Front);
    if available < quorum {
        Position::NoQueue
    } else if front > 0 && front + count(Opinion::Close) >= quorum {
        Position::Front
    } else if available - count(Opinion::Behind) < quorum || answered >= quorum {
        Position::Behind
    } else {
        Position::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::Opinion::{Behind, Close, Front, Unavailable, Unknown};
    use super::*;

    #[test]
    fn a_quorum_decides_without_the_other_nodes() {
        for other in [Unknown, Unavailable, Behind, Close, Front] {
            assert_eq!(on_quorum(&[Front, Front, other], 2), Position::Front);
            assert_eq!(on_quorum(&[Behind, Behind, other], 2), Position::Behind);
            assert_eq!(on_quorum(&[Unavailable, Unavailable, other], 2), Position::NoQueue);
        }
    }

    #[test]
    fn nodes_that_disagree_about_close_calls_do_not_block_them() {
        assert_eq!(on_quorum(&[Front, Close, Unavailable], 2), Position::Front);
        assert_eq!(on_quorum(&[Close, Close, Close], 2), Position::Behind);
        assert_eq!(on_quorum(&[Front, Behind, Unavailable], 2), Position::Behind);
    }

    #[test]
    fn a_silent_node_does_not_leave_the_position_open() {
        assert_eq!(on_quorum(&[Close, Close, Unknown], 2), Position::Behind);
        assert_eq!(on_quorum(&[Front, Behind, Unknown], 2), Position::Behind);
        assert_eq!(on_quorum(&[Behind, Unavailable, Unknown], 2), Position::Behind);
        assert_eq!(on_quorum(&[Close, Unknown, Unknown], 2), Position::Unknown);
    }
}
