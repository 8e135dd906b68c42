"""`[run.training.columns]`: which fields of a record are which part of a chat."""

from __future__ import annotations

from typing import Annotated

from pydantic import BeforeValidator, Field, WithJsonSchema, model_validator

from decodiloco.config.table import ConfigTable

_Name = Annotated[str, Field(min_length=1, max_length=300)]
_Names = Annotated[
    tuple[_Name, ...],
    BeforeValidator(lambda names: tuple(names) if isinstance(names, list | tuple) else (names,)),
    WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}),
]


class ColumnsConfig(ConfigTable):
    """With `model.from`: the columns or fields of each role, a name or a list of names.

    Several are joined by empty lines. `answers.text.0` names a nested value.
    """

    system: _Names = Field((), description="The system message.")
    user: _Names = Field((), description="The question.")
    choices: _Names = Field((), max_length=1, description="A list of choices for the question.")
    assistant: _Names = Field((), description="The answer, which is trained.")
    reasoning: _Names = Field((), description="The reasoning before the last answer.")
    tools: _Names = Field((), max_length=1, description="The tools that the model may call.")
    unused: _Names = Field(
        (), description="Fields of records or messages that are neither followed nor refused."
    )

    @property
    def names(self) -> set[str]:
        """The fields that have a role, and the outermost fields of nested ones."""
        names = (name for role, each in self if role != "unused" for name in each)
        return {each for name in names for each in (name, name.split(".")[0])}

    @model_validator(mode="after")
    def _check_pair(self) -> ColumnsConfig:
        if bool(self.user) != bool(self.assistant):
            raise ValueError("set both `user` and `assistant`, or neither")
        return self
