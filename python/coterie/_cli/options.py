"""The options of each command, for messages that name them and for completion in shells."""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping
from typing import Any

SHELLS = ("bash", "fish", "zsh")

# Parameters of Python that are not named like their options.
_OTHER_NAMES = {
    "secret": "--secret-file",
    "snapshot_log_entries": "--snapshot-entries",
    "tls": "--tls-certificate, --tls-key and --tls-authority",
}
# A parameter stands at the beginning, in backticks, or has an underscore.
_PARAMETER = re.compile(r"^(?P<first>\w+): |`(?P<quoted>\w+)`|\b(?P<long>[a-z]+(?:_[a-z]+)+)\b")


def with_options(message: str, command: argparse.ArgumentParser) -> str:
    """Return an error message of `Member` or `connect` with the command's options in place of parameters."""
    arguments = {action.dest: action for action in command._actions}
    names = {name: action.option_strings[-1] for name, action in arguments.items() if action.option_strings}
    # Only if this command has such an option.
    names |= {name: option for name, option in _OTHER_NAMES.items() if option.split(",")[0] in names.values()}

    def option(found: re.Match[str]) -> str:
        name = found[found.lastgroup or 0]
        if name in names:
            return names[name] + (": " if found["first"] else "")
        # The message repeats the value of an argument that has no option, so it needs no name.
        return "" if found["first"] and name in arguments else found[0]

    return _PARAMETER.sub(option, message)


def completion(shell: str, commands: Any) -> str:
    """Return the script that completes commands and options in a shell.

    Parameters
    ----------
    shell : {"bash", "fish", "zsh"}
        The shell.
    commands : object
        What `ArgumentParser.add_subparsers` has returned.
    """
    parsers: dict[str, argparse.ArgumentParser] = commands.choices
    if shell == "fish":
        return _fish(parsers, {action.dest: action.help for action in commands._choices_actions})
    script = _bash(parsers)
    if shell == "bash":
        return script
    # zsh has bash's functions for completion, once its own completion is loaded.
    return f"(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit }}\nautoload -Uz bashcompinit && bashcompinit\n{script}"


def _options(command: argparse.ArgumentParser) -> list[argparse.Action]:
    return [
        action for action in command._actions if action.option_strings and action.help != argparse.SUPPRESS
    ]


def _positional_choices(command: argparse.ArgumentParser) -> list[Any]:
    return [
        choice for action in command._actions if not action.option_strings for choice in action.choices or ()
    ]


def _takes_value(action: argparse.Action) -> bool:
    return action.nargs != 0


def _bash(commands: Mapping[str, argparse.ArgumentParser]) -> str:
    cases = []  # command, previous word, present word
    for name, command in commands.items():
        options = _options(command)
        valued = [action for action in options if _takes_value(action)]
        cases += [(f"{name}:{each.option_strings[-1]}:*", each.choices) for each in valued if each.choices]
        files = [f"{name}:{action.option_strings[-1]}:*" for action in valued if not action.choices]
        if files:
            cases.append(("|".join(files), ()))
        # The shell takes the first pattern that matches, so the general ones come last.
        cases.append((f"{name}:*:-*", [action.option_strings[-1] for action in options]))
        cases.append((f"{name}:*", _positional_choices(command)))
    lines = "\n".join(
        f"        {pattern}) words='{' '.join(map(str, words))}' ;;" for pattern, words in cases
    )
    # Where there are no words, the shell completes names of files.
    return f"""_coterie() {{
    local words word="${{COMP_WORDS[COMP_CWORD]}}"
    case "${{COMP_WORDS[1]}}:${{COMP_WORDS[COMP_CWORD-1]}}:$word" in
{lines}
    esac
    [ "$COMP_CWORD" != 1 ] || words='{" ".join(commands)}'
    COMPREPLY=($(compgen -W "$words" -- "$word"))
}}
complete -o default -F _coterie coterie
"""


def _fish(commands: Mapping[str, argparse.ArgumentParser], helps: Mapping[str, str]) -> str:
    def quoted(text: str) -> str:
        return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"

    lines = []
    for name, command in commands.items():
        lines.append(f"complete -c coterie -n __fish_use_subcommand -f -a {name} -d {quoted(helps[name])}")
        seen = f"complete -c coterie -n '__fish_seen_subcommand_from {name}'"
        positional = [str(choice) for choice in _positional_choices(command)]
        if positional:
            lines.append(f"{seen} -f -a {quoted(' '.join(positional))}")
        for action in _options(command):
            # A value is a file, unless there are choices.
            value = " -r" if _takes_value(action) else ""
            if action.choices:
                value = f" -x -a {quoted(' '.join(map(str, action.choices)))}"
            explained = (action.help or "").replace("%(default)s", str(action.default))
            lines.append(f"{seen} -l {action.option_strings[-1][2:]}{value} -d {quoted(explained)}")
    return "\n".join(lines) + "\n"
