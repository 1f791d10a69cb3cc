import dataclasses
import multiprocessing
import typing

import library
import pydantic

import coterie

if __name__ == "__main__":

    @dataclasses.dataclass(slots=True)
    class Slotted:
        x: int

    class Pair(typing.NamedTuple):
        x: int

    class Checked(pydantic.BaseModel):
        x: int

        @pydantic.field_validator("x")
        @classmethod
        def double(cls, x):
            return 2 * x

    @library.with_method
    class Extended:
        def __init__(self, x):
            self.x = x

    with coterie.Pool(1, context=multiprocessing.get_context("spawn")) as pool:
        print(pool.map(Slotted, [1]) == [Slotted(1)], pool.apply(Extended, (2,)).method())
        print(pool.map(Pair, [1]) == [Pair(1)], pool.apply(Checked, (), {"x": 2}).x)
