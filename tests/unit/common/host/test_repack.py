"""`wesher invite --installer` puts its token into a script that root runs on another host."""

import io
import subprocess
from pathlib import Path

from wesher.common.host.repack import write_installer

HEADER = Path(__file__).parents[4] / "dist/release/header.sh"


def test_no_token_can_change_the_script(tmp_path: Path) -> None:
    """A token contains other nodes' names. Its encoding has no quotes, but the script must not depend on that."""
    token = "a'; echo hacked; '\"$(echo hacked)\ntoken= \\"
    (tmp_path / "header.sh").write_text(HEADER.read_text().replace('\nmain "$@"', '\nprintf %s "$token"; exit'))
    output = io.BytesIO()
    write_installer(str(tmp_path), token, output)
    assert subprocess.run(["sh"], input=output.getvalue(), capture_output=True, check=True).stdout.decode() == token
