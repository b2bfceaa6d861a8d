"""Detects a method call whose result the caller discards, as Rust's `#[must_use]` does at compile time.

A transaction is immutable, so that it can be shared and extended, and `txn.then(step)` as a statement loses the step.
Only the call site distinguishes that mistake from a correct program, which may build a transaction and never run it.
The call is a statement if the caller's next instruction pops its result.
"""

from __future__ import annotations

import dis
import sys
from types import FrameType

_CACHE = dis.opmap["CACHE"]
_JUMP_FORWARD = dis.opmap["JUMP_FORWARD"]
_POP_TOP = dis.opmap["POP_TOP"]
_INSTRUCTION_BYTES = 2


def is_result_discarded(method_name: str) -> bool:
    """Whether the method that calls this function was called by its name, in a statement that drops its result."""
    caller = sys._getframe(1).f_back  # noqa: SLF001 -- documented, and `inspect` is slow to import
    if caller is None:
        return False

    code = caller.f_code.co_code
    offset = caller.f_lasti + _INSTRUCTION_BYTES
    while offset < len(code) and code[offset] == _CACHE:
        offset += _INSTRUCTION_BYTES
    if offset < len(code) and code[offset] == _JUMP_FORWARD:
        # The call is the first branch of a conditional expression.
        offset += _INSTRUCTION_BYTES * (1 + code[offset + 1])
    return offset < len(code) and code[offset] == _POP_TOP and _is_calling(caller, method_name)


def _is_calling(frame: FrameType, method_name: str) -> bool:
    """Whether the frame calls the method itself. In `txns.extend(map(base.then, steps))`, built-in code calls it."""
    instructions = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    call = instructions[-1]
    loads = [
        each for each in instructions if each.opname in ("LOAD_ATTR", "LOAD_METHOD") and each.argval == method_name
    ]
    if call.opname == "CALL_FUNCTION_EX":
        # In a chain that spans lines, a call with `*steps` starts before its method does.
        return bool(loads)
    return any(_start_of(load) == _start_of(call) for load in loads)


def _start_of(instruction: dis.Instruction) -> tuple[int | None, int | None]:
    positions = instruction.positions or dis.Positions()
    return positions.lineno, positions.col_offset
