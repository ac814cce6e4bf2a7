"""The layout of --help: the examples, and long lists of options in groups, the most common first."""

from collections.abc import Callable, Mapping
from typing import Final, TypeVar

import click

#: The headings of the commands that start nodes, each with its flags.
NODE_GROUPS: Final = {
    "Cluster": "--name --place --keys --no-keys --hosts --balancers --peers --private-by-default --unset",
    "Addresses": "--bind --advertise --port --jobs-port --webserver-port --http-bind --http-port",
    "HTTP": "--no-http --workers --mode --http-mode --max-stale --listings --cache-size --trust-proxy"
    " --public-url --site --threads --timeout",
    "HTTPS": "--acme --acme-directory --acme-ca --https --tls-cert --tls-key --no-http2 --redirect-port",
    "S3 and the console": "--s3-port --s3-hostname --s3-domain --s3-region --console-port --console-hostname",
    "Logs and monitoring": "--log-level --dashboard --access-log --access-log-format --access-log-host"
    " --access-log-site --record --record-max",
    "Tuning": "--copies --policy --period --quota --set",
    "Recovery": "--rebuild --from-backup --at --backup-key --as-of --allow-incomplete",
}
CLIENT_GROUPS: Final = {"Connection": "--profile --gateway --balancer --key --keys --place --timeout"}

_Command = TypeVar("_Command", bound=click.Command)


def examples(text: str) -> Callable[[_Command], _Command]:
    """Return a decorator that ends a command's help with these lines, which keep their line breaks."""

    def add(command: _Command) -> _Command:
        command.epilog = f"\b\nExamples:{text}"
        return command

    return add


def grouped(common: str, groups: Mapping[str, str]) -> type[click.Command]:
    """Return a command class, for click's `cls`, whose help lists the options under headings.

    An option appears in the first group that names it, or else under "Other options".

    Args:
        common: The flags that most people need, separated by spaces.
        groups: The flags under each further heading. The command does not need to have all of them.
    """

    class GroupedCommand(click.Command):
        def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
            rows = {
                max(param.opts, key=len): row
                for param in self.get_params(ctx)
                if isinstance(param, click.Option) and (row := param.get_help_record(ctx))
            }
            sections = {"Common options": [rows.pop(flag) for flag in common.split()]}
            for heading, flags in groups.items():
                sections[heading] = [rows.pop(flag) for flag in flags.split() if flag in rows]
            sections["Other options"] = list(rows.values())
            for heading, section in sections.items():
                if section:
                    with formatter.section(heading):
                        formatter.write_dl(section)

    return GroupedCommand
