//! Compiles a parsed pattern to the instructions of a backtracking matcher.

use super::class::{CaseFolding, CharClass};
use super::parse::{Anchor, Node, Syntax};

/// Maximum number of nodes in a pattern once its counted repetitions are written out.
const EXPANDED_NODES_MAX: usize = 50_000;

/// One step of a match. Numbers are indexes of instructions, unless stated otherwise.
#[derive(Debug, Clone, Copy)]
pub(super) enum Instruction {
    /// Consumes a character of the class with this index.
    Class(usize),
    Anchor(Anchor),
    /// Continues at the first instruction, and at the second if that fails.
    Split(usize, usize),
    Jump(usize),
    /// Stores the position in this slot.
    Save(usize),
    /// Jumps to `start`, unless the position is still the one in `slot`.
    RepeatIfAdvanced {
        slot: usize,
        start: usize,
    },
    /// Consumes the text that the group with this number has matched.
    Backreference(usize, CaseFolding),
    /// Runs the following instructions once, up to their `Accept`, and continues at `next`.
    Atomic {
        next: usize,
    },
    /// Like `Atomic`, but consumes nothing. A lookbehind starts up to `behind` characters earlier.
    Look {
        behind: Option<usize>,
        is_negated: bool,
        next: usize,
    },
    Accept,
}

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) instructions: Vec<Instruction>,
    pub(super) classes: Vec<CharClass>,
    /// Group `n` uses the slots `2 * n` and `2 * n + 1`. Loops use those after the groups'.
    pub(super) slot_count: usize,
    pub(super) group_count: usize,
    /// The number of Unicode tables that `classes` share.
    pub(super) table_count: usize,
    /// The number of nodes that were compiled.
    pub(super) size: usize,
}

impl Program {
    /// Compiles `syntax`, or returns the reason why it is too large.
    pub(super) fn new(syntax: Syntax) -> Result<Program, String> {
        let Syntax { root, classes, group_count, table_count } = syntax;
        let slot_count = 2 * (group_count + 1);
        let instructions = Vec::new();
        let mut program =
            Program { instructions, classes, slot_count, group_count, table_count, size: 0 };
        program.add(&root)?;
        program.push(Instruction::Accept);
        Ok(program)
    }

    /// Appends an instruction and returns its index.
    fn push(&mut self, instruction: Instruction) -> usize {
        self.instructions.push(instruction);
        self.instructions.len() - 1
    }

    /// Appends an instruction that `replace` fills in once its target is known.
    fn reserve(&mut self) -> usize {
        self.push(Instruction::Accept)
    }

    fn replace(&mut self, index: usize, instruction: Instruction) {
        self.instructions[index] = instruction;
    }

    fn add(&mut self, node: &Node) -> Result<(), String> {
        self.size += 1;
        if self.size > EXPANDED_NODES_MAX {
            return Err(format!(
                "its repetitions expand to more than {EXPANDED_NODES_MAX} elements; limit the \
                 length with LENGTH() instead"
            ));
        }
        match node {
            Node::Class(class) => self.instructions.push(Instruction::Class(*class)),
            Node::Anchor(anchor) => self.instructions.push(Instruction::Anchor(*anchor)),
            Node::Backreference(group, folding) => {
                self.push(Instruction::Backreference(*group, *folding));
            }
            Node::Sequence(nodes) => {
                for node in nodes {
                    self.add(node)?;
                }
            }
            Node::Alternatives(nodes) => self.add_alternatives(nodes)?,
            Node::Group(number, node) => {
                self.push(Instruction::Save(2 * number));
                self.add(node)?;
                self.push(Instruction::Save(2 * number + 1));
            }
            Node::Atomic(node) => {
                let start = self.add_subprogram(node)?;
                self.replace(start, Instruction::Atomic { next: self.instructions.len() });
            }
            Node::Look { is_behind, is_negated, node } => {
                let start = self.add_subprogram(node)?;
                let behind = is_behind.then(|| length_max(node));
                let next = self.instructions.len();
                self.replace(start, Instruction::Look { behind, is_negated: *is_negated, next });
            }
            Node::Repeat { node, min, max, is_greedy } => {
                for _ in 0..*min {
                    self.add(node)?;
                }
                self.add_optional(node, max.map(|max| max - min), *is_greedy)?;
            }
        }
        Ok(())
    }

    /// Appends `node` between a reserved instruction, whose index is returned, and `Accept`.
    fn add_subprogram(&mut self, node: &Node) -> Result<usize, String> {
        let start = self.reserve();
        self.add(node)?;
        self.push(Instruction::Accept);
        Ok(start)
    }

    fn add_alternatives(&mut self, nodes: &[Node]) -> Result<(), String> {
        let Some((last, others)) = nodes.split_last() else { return Ok(()) };
        let mut exits = Vec::new();
        for node in others {
            let split = self.reserve();
            self.add(node)?;
            exits.push(self.reserve());
            self.replace(split, Instruction::Split(split + 1, self.instructions.len()));
        }
        self.add(last)?;
        for exit in exits {
            self.replace(exit, Instruction::Jump(self.instructions.len()));
        }
        Ok(())
    }

    /// Appends up to `count` repetitions of `node`, or any number if `count` is `None`.
    fn add_optional(
        &mut self,
        node: &Node,
        count: Option<usize>,
        is_greedy: bool,
    ) -> Result<(), String> {
        let mut splits = Vec::new();
        if let Some(count) = count {
            for _ in 0..count {
                splits.push(self.reserve());
                self.add(node)?;
            }
        } else {
            let start = self.reserve();
            splits.push(start);
            self.add_loop_body(node, start)?;
        }
        let end = self.instructions.len();
        for split in splits {
            let (first, second) = if is_greedy { (split + 1, end) } else { (end, split + 1) };
            self.replace(split, Instruction::Split(first, second));
        }
        Ok(())
    }

    fn add_loop_body(&mut self, node: &Node, start: usize) -> Result<(), String> {
        if matches!(node, Node::Class(_)) {
            self.add(node)?;
            self.push(Instruction::Jump(start));
            return Ok(());
        }
        // An iteration that matches the empty text must be the last.
        let slot = self.slot_count;
        self.slot_count += 1;
        self.push(Instruction::Save(slot));
        self.add(node)?;
        self.push(Instruction::RepeatIfAdvanced { slot, start });
        Ok(())
    }
}

/// Returns an upper bound on the number of characters that `node` matches.
fn length_max(node: &Node) -> usize {
    match node {
        Node::Class(_) => 1,
        Node::Anchor(_) | Node::Look { .. } | Node::Repeat { max: Some(0), .. } => 0,
        Node::Backreference(..) => usize::MAX,
        Node::Sequence(nodes) => nodes.iter().map(length_max).fold(0, usize::saturating_add),
        Node::Alternatives(nodes) => nodes.iter().map(length_max).max().unwrap_or(0),
        Node::Group(_, node) | Node::Atomic(node) => length_max(node),
        Node::Repeat { node, max, .. } => {
            length_max(node).saturating_mul(max.unwrap_or(usize::MAX))
        }
    }
}
