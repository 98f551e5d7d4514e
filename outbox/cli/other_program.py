"""The top-level group, which corrects ``--help`` and explains a command of the other program."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

#: The commands that only one program has. They are listed, because `outbox` cannot import `consumer`.
COMMANDS: Final = {
    "outbox": "acl asyncapi dashboard dev drop-group new-epoch queues record-rows relay replay retire top trace",
    "consumer": "adopt clone dead forget gaps give-up jobs pause reconcile resume resync retry run waiting",
}


class Program(TyperGroup):
    """The top-level group of ``outbox`` or ``consumer``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_switch_types(self, ctx)
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name = args[0]
        for program, commands in COMMANDS.items():
            if name in commands.split() and name not in self.commands and not ctx.resilient_parsing:
                ctx.fail(f"{name!r} is a command of {program}. Run: {program} {name}")
        return super().resolve_command(ctx, args)


def _hide_switch_types(command: Any, ctx: Any) -> None:
    """Typer shows ``<bool>`` beside a switch, including its own ``--help``, as if it took a value."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_switch_types(subcommand, ctx)
