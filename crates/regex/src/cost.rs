//! Estimates compile time from a pattern's syntax tree, in units of one case-folded code point.
//!
//! Translation folds and merges every class once, without a limit. Building the automaton costs as much as its size,
//! repetitions included, and stops at the size limit.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{
    Ast, ClassPerl, ClassPerlKind, ClassSet, ClassSetItem, ClassUnicode, Flag, Flags, RepetitionKind, RepetitionRange,
};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, HirKind};

/// The number of code points.
const UNICODE: u64 = 0x11_0000;
/// An upper bound on the code points of `\w`, the largest Perl class.
const WORD: u64 = 160_000;
/// Setting up the compiler.
const PATTERN: u64 = 3_000;
/// Parsing a byte, or building one state.
const STATE: u64 = 100;
/// Looking up and merging a table of Unicode ranges.
const TABLE: u64 = 5_000;
/// Building the states of one range.
const RANGE: u64 = 50;
/// An upper bound on the ranges of `\w`, and on those of `\d` and `\s`.
const WORD_RANGES: u64 = 800;
const DIGIT_RANGES: u64 = 80;
/// Building an automaton up to its size limit.
const AUTOMATON_MAX: u64 = 500_000;

/// What remains of `budget` after compiling `pattern`; `None` if it is not enough.
pub(crate) fn left_after(pattern: &str, budget: u64) -> Option<u64> {
    let mut meter = Meter { pattern, left: budget, folds: false };
    meter.charge(PATTERN + STATE * pattern.len() as u64)?;
    // The parser limits nesting, which bounds the recursion below.
    if let Ok(ast) = Parser::new().parse(pattern) {
        let automaton = meter.expression(&ast)?;
        meter.charge(automaton.min(AUTOMATON_MAX))?;
    }
    Some(meter.left)
}

struct Meter<'a> {
    pattern: &'a str,
    left: u64,
    /// Whether `(?i)` has occurred. It is assumed to last until the end of the pattern.
    folds: bool,
}

/// Upper bounds on the size of a class.
#[derive(Clone, Copy)]
struct Size {
    code_points: u64,
    ranges: u64,
}

impl Size {
    fn range(code_points: u64) -> Self {
        Self { code_points, ranges: 1 }
    }

    fn union(self, other: Self) -> Self {
        Self { code_points: UNICODE.min(self.code_points + other.code_points), ranges: self.ranges + other.ranges }
    }

    fn negated_if(self, is_negated: bool) -> Self {
        if is_negated { Self { code_points: UNICODE, ranges: self.ranges + 1 } } else { self }
    }

    fn automaton(self) -> u64 {
        STATE + RANGE * self.ranges
    }
}

impl Meter<'_> {
    fn charge(&mut self, cost: u64) -> Option<()> {
        self.left = self.left.checked_sub(cost)?;
        Some(())
    }

    /// Charges the translation of `ast`, and returns the cost of its automaton.
    fn expression(&mut self, ast: &Ast) -> Option<u64> {
        Some(match ast {
            Ast::Empty(_) | Ast::Literal(_) | Ast::Dot(_) | Ast::Assertion(_) => STATE,
            Ast::Flags(set) => {
                self.flags(Some(&set.flags));
                0
            }
            Ast::ClassUnicode(class) => self.unicode(class)?.automaton(),
            Ast::ClassPerl(class) => self.perl(class)?.automaton(),
            Ast::ClassBracketed(class) => self.folded(&class.kind)?.automaton(),
            Ast::Repetition(repetition) => {
                let copies = match repetition.op.kind {
                    RepetitionKind::Range(
                        RepetitionRange::Exactly(n) | RepetitionRange::AtLeast(n) | RepetitionRange::Bounded(_, n),
                    ) => n.max(1),
                    RepetitionKind::ZeroOrOne | RepetitionKind::ZeroOrMore | RepetitionKind::OneOrMore => 1,
                };
                self.expression(&repetition.ast)?.saturating_mul(copies.into())
            }
            Ast::Group(group) => {
                self.flags(group.flags());
                self.expression(&group.ast)?
            }
            Ast::Alternation(parts) => self.sum(&parts.asts)?,
            Ast::Concat(parts) => self.sum(&parts.asts)?,
        })
    }

    fn sum(&mut self, parts: &[Ast]) -> Option<u64> {
        parts.iter().try_fold(0_u64, |sum, part| Some(sum.saturating_add(self.expression(part)?)))
    }

    fn flags(&mut self, flags: Option<&Flags>) {
        self.folds |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
    }

    fn fold(&mut self, size: Size) -> Option<Size> {
        self.charge(if self.folds { size.code_points } else { 0 })?;
        Some(size)
    }

    /// Brackets and each operand of a set operation are folded, before any negation.
    fn folded(&mut self, set: &ClassSet) -> Option<Size> {
        let size = match set {
            ClassSet::Item(item) => self.item(item)?,
            ClassSet::BinaryOp(operation) => self.folded(&operation.lhs)?.union(self.folded(&operation.rhs)?),
        };
        self.fold(size)
    }

    fn item(&mut self, item: &ClassSetItem) -> Option<Size> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => Some(Size::range(1)),
            ClassSetItem::Range(range) => Some(Size::range(length(range.start.c, range.end.c))),
            ClassSetItem::Ascii(class) => Some(Size::range(128).negated_if(class.negated)),
            ClassSetItem::Unicode(class) => self.unicode(class),
            ClassSetItem::Perl(class) => self.perl(class),
            ClassSetItem::Bracketed(class) => Some(self.folded(&class.kind)?.negated_if(class.negated)),
            ClassSetItem::Union(union) => union.items.iter().try_fold(Size::range(0), |sum, item| {
                // Each item is merged into the ranges before it.
                self.charge(sum.ranges)?;
                Some(sum.union(self.item(item)?))
            }),
        }
    }

    /// Perl classes are closed under case folding, so they are folded only as part of brackets.
    fn perl(&mut self, class: &ClassPerl) -> Option<Size> {
        self.charge(TABLE)?;
        let size = match class.kind {
            ClassPerlKind::Word => Size { code_points: WORD, ranges: WORD_RANGES },
            ClassPerlKind::Digit | ClassPerlKind::Space => Size { code_points: 1_000, ranges: DIGIT_RANGES },
        };
        Some(size.negated_if(class.negated))
    }

    fn unicode(&mut self, class: &ClassUnicode) -> Option<Size> {
        self.charge(TABLE)?;
        let is_negated = class.is_negated();
        let positive = ClassUnicode { negated: class.negated != is_negated, ..class.clone() };
        let found = Translator::new().translate(self.pattern, &Ast::class_unicode(positive));
        let size = match found.as_ref().map(|hir| hir.kind()) {
            Ok(HirKind::Class(Class::Unicode(class))) => Size {
                code_points: class.ranges().iter().map(|range| length(range.start(), range.end())).sum(),
                ranges: class.ranges().len() as u64,
            },
            // A single character, or an unknown class that the compiler reports.
            _ => Size::range(1),
        };
        // Some tables are unions of dozens of others.
        self.charge(RANGE * size.ranges)?;
        Some(self.fold(size)?.negated_if(is_negated))
    }
}

fn length(start: char, end: char) -> u64 {
    u64::from(end).saturating_sub(start.into()) + 1
}
