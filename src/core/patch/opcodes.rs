//! The opcodes of pickle's protocol 4, by their names in Python's `pickletools`.

const MARK: u8 = b'(';
const EMPTY_TUPLE: u8 = b')';
const POP: u8 = b'0';
const POP_MARK: u8 = b'1';
const BINBYTES: u8 = b'B';
const SHORT_BINBYTES: u8 = b'C';
const BINFLOAT: u8 = b'G';
const BININT: u8 = b'J';
const BININT1: u8 = b'K';
const BININT2: u8 = b'M';
const NONE: u8 = b'N';
const BINPERSID: u8 = b'Q';
const REDUCE: u8 = b'R';
const BINUNICODE: u8 = b'X';
const EMPTY_LIST: u8 = b']';
const APPEND: u8 = b'a';
const BUILD: u8 = b'b';
const APPENDS: u8 = b'e';
pub(super) const BINGET: u8 = b'h';
pub(super) const LONG_BINGET: u8 = b'j';
const SETITEM: u8 = b's';
const TUPLE: u8 = b't';
const SETITEMS: u8 = b'u';
const EMPTY_DICT: u8 = b'}';
pub(super) const PROTO: u8 = 0x80;
const NEWOBJ: u8 = 0x81;
const EXT1: u8 = 0x82;
const EXT2: u8 = 0x83;
const EXT4: u8 = 0x84;
const TUPLE1: u8 = 0x85;
const TUPLE2: u8 = 0x86;
const TUPLE3: u8 = 0x87;
const NEWTRUE: u8 = 0x88;
const NEWFALSE: u8 = 0x89;
const LONG1: u8 = 0x8a;
const LONG4: u8 = 0x8b;
const SHORT_BINUNICODE: u8 = 0x8c;
const BINUNICODE8: u8 = 0x8d;
const BINBYTES8: u8 = 0x8e;
const EMPTY_SET: u8 = 0x8f;
const ADDITEMS: u8 = 0x90;
const FROZENSET: u8 = 0x91;
const NEWOBJ_EX: u8 = 0x92;
const STACK_GLOBAL: u8 = 0x93;
const MEMOIZE: u8 = 0x94;
pub(super) const FRAME: u8 = 0x95;

/// Splits off an opcode with its argument; `None` at `STOP`, and at anything that protocol 4 does not write.
pub(super) fn next_instruction<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (opcode, rest) = input.split_first()?;
    let argument: usize = match *opcode {
        MARK | EMPTY_TUPLE | POP | POP_MARK | NONE | BINPERSID | REDUCE | EMPTY_LIST | APPEND | BUILD
        | APPENDS | SETITEM | TUPLE | SETITEMS | EMPTY_DICT | NEWOBJ | TUPLE1 | TUPLE2 | TUPLE3 | NEWTRUE
        | NEWFALSE | EMPTY_SET | ADDITEMS | FROZENSET | NEWOBJ_EX | STACK_GLOBAL | MEMOIZE => 0,
        BININT1 | BINGET | PROTO | EXT1 => 1,
        BININT2 | EXT2 => 2,
        BININT | LONG_BINGET | EXT4 => 4,
        BINFLOAT | FRAME => 8,
        // Text, bytes and long integers begin with their length.
        SHORT_BINBYTES | LONG1 | SHORT_BINUNICODE => 1 + usize::from(*rest.first()?),
        BINBYTES | BINUNICODE | LONG4 => {
            (u32::from_le_bytes(*rest.first_chunk()?) as usize).checked_add(4)?
        }
        BINUNICODE8 | BINBYTES8 => {
            usize::try_from(u64::from_le_bytes(*rest.first_chunk()?)).ok()?.checked_add(8)?
        }
        _ => return None,
    };
    input.split_off(..argument.checked_add(1)?)
}
