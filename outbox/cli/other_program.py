"""Tell the user when a command belongs to the other of the two programs."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

#: The commands that only one program has. They are listed, because `outbox` cannot import `consumer`.
COMMANDS: Final = {
    "outbox": "acl dashboard dev drop-group new-epoch queues record-rows relay replay retire top trace",
    "consumer": "adopt dead forget gaps give-up jobs pause reconcile resume resync retry run waiting",
}


class Program(TyperGroup):
    """The top-level group of ``outbox`` or ``consumer``."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name = args[0]
        for program, commands in COMMANDS.items():
            if name in commands.split() and name not in self.commands and not ctx.resilient_parsing:
                ctx.fail(f"{name!r} is a command of {program}. Run: {program} {name}")
        return super().resolve_command(ctx, args)
