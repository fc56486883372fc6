"""Makes docs/applications.png: the dashboard for applications while a replica gets stuck.

It runs the drill's incident `stuck-postgres`, which needs Prometheus and PostgreSQL. With the path
of a drill's report.html that has this incident, it takes the picture from there. It needs Chromium.
"""

from __future__ import annotations

from picture_dashboard import PICTURE, save

INCIDENT = "stuck-postgres"
KEEP_THE_BOARD = f"""
document.body.replaceChildren(document.getElementById("{INCIDENT}-applications"));
document.body.style.margin = "1em auto";
"""

if __name__ == "__main__":
    save(INCIDENT, KEEP_THE_BOARD, PICTURE.with_name("applications.png"))
