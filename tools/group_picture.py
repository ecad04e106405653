"""The README's first picture: screenshots of the dashboard, the calendar and the file share, in frames."""

import base64
import io
import math
import random
from datetime import date
from pathlib import Path

from PIL import Image, ImageColor, ImageDraw, ImageOps
from support.dashboard.dashboard_group import DashboardGroup
from support.dashboard.file_share_page import open_phone

EVENTS = {
    5: "Chapter 3",
    8: "Soup night",
    12: "Chapter 4",
    16: "Lake hike",
    19: "Chapter 5",
    21: "Book swap",
    26: "Film night",
}
"""The title of the event on each day of this month."""
PHOTOS = {
    "autumn": ("#7fb6d9", "#ffe9c2", "#8a3412"),
    "canyon": ("#e2725b", "#ffe0b0", "#7a2318"),
    "coast": ("#2f8fdd", "#dff5ff", "#075a78"),
    "dawn": ("#8a8fd6", "#ffd3b8", "#473a73"),
    "dunes": ("#4aa8d8", "#fff0cf", "#c0702a"),
    "forest": ("#9fd3c7", "#f6f7d4", "#12452f"),
    "heather": ("#f2a7c0", "#fff0dc", "#62307a"),
    "hike": ("#58a9ee", "#eaf7ff", "#2f7a2c"),
    "lagoon": ("#23b5b5", "#e9fff4", "#0a6660"),
    "meadow": ("#86b8f0", "#fffbe0", "#8a9a1b"),
    "night": ("#0c1445", "#6572bd", "#090d26"),
    "ridge": ("#f0a04b", "#fff1c9", "#5a3a2e"),
    "snow": ("#5f93cf", "#ffffff", "#7f9fc6"),
    "sunset": ("#61308c", "#ffab5e", "#34143f"),
    "valley": ("#6cc3d5", "#fdf6c9", "#56791f"),
}
"""The colors of each landscape's sky, horizon and foreground."""
FRAMES = """<style>
  body {{ margin: 0; background: linear-gradient(135deg, #dcefe4, #dbe2fa); height: 100vh }}
  div {{ position: absolute; overflow: hidden; box-shadow: 0 10px 32px #1d1c1a45 }}
  img {{ display: block; width: 100% }}
  .window {{ border-radius: 12px; background: #2b2a28 }}
  .window::before {{ content: "●●●"; padding: 12px; font: 14px/30px sans-serif; letter-spacing: 5px;
    color: #8b8780 }}
  .phone {{ border: solid #1d1c1a; border-width: 22px 10px; border-radius: 34px }}
</style>
<div class="window" style="left: 28px; top: 28px; width: 784px"><img src="{}"></div>
<div class="window" style="left: 836px; top: 84px; width: 510px"><img src="{}"></div>
<div class="phone" style="right: 28px; bottom: 28px; width: 260px"><img src="{}"></div>"""


def draw_landscape(path: Path) -> Path:
    """Save a picture of hills under the sun, in the colors that `PHOTOS` has for its name."""
    sky, horizon, ground = PHOTOS[path.stem]
    rng = random.Random(path.stem)
    image = ImageOps.colorize(Image.linear_gradient("L").resize((1200, 960)), sky, horizon, whitepoint=150)
    draw = ImageDraw.Draw(image, "RGBA")
    draw.circle((rng.randint(250, 950), rng.randint(200, 340)), 85, "#fffbe8")
    for ridge in range(4):
        phase = rng.uniform(0, 100)
        outline = [
            (x, 480 + 115 * ridge + sum(60 / n * math.sin(n * (x / 210 + phase)) for n in (1, 2.3, 5.1)))
            for x in range(1201)
        ]
        draw.polygon([*outline, (1200, 960), (0, 960)], (*ImageColor.getrgb(ground), 70 + 40 * ridge))
    image.save(path)
    return path


async def open_app(club: DashboardGroup, app: str) -> None:
    await club.tab.goto((await club.nodes["attic"].ask(lambda client: client.get_service(app))).url)


async def capture_calendar(club: DashboardGroup) -> bytes:
    """Enter `EVENTS` in the calendar, and return a PNG of the month."""
    await club.set_screen("light", 660, 700)
    await open_app(club, "calendar")
    for day, title in EVENTS.items():
        await club.button("New event").click()
        await club.tab.get_by_label("All day").check()
        when = date.today().replace(day=day).isoformat()
        await club.fill({"Title": title, "Start date": when, "End date": when})
        await club.button("Save").click()
        await club.wait_for_text(title)
    await club.tab.evaluate("document.activeElement.blur()")
    return await club.tab.screenshot(animations="disabled")


async def capture_files(club: DashboardGroup, base: Path) -> bytes:
    """Upload `PHOTOS` from a phone, and return a PNG of its screen."""
    await open_app(club, "files")
    async with open_phone(club) as phone:
        await phone.upload([draw_landscape(base / f"{name}.jpg") for name in PHOTOS])
        await phone.tab.reload(wait_until="networkidle")
        return await phone.tab.screenshot(animations="disabled")


async def capture_dashboard(club: DashboardGroup) -> bytes:
    """Return a PNG of the home page, once the whole page has no warning."""
    await club.set_screen("light", 1040, 946)
    await club.visit("")
    await club.wait_for_text("They can survive a computer failure.")
    await club.tab.locator(".warning").first.wait_for(state="detached")
    # An initial stands in for the icon of a starter app until it has loaded.
    await club.tab.locator("[data-initial=C], [data-initial=F]").first.wait_for(state="detached")
    return await club.tab.screenshot(animations="disabled")


async def save_in_frames(club: DashboardGroup, path: Path, *screenshots: bytes) -> None:
    """Save the PNGs of the dashboard, the calendar and the phone, in this order, as one picture."""
    urls = (f"data:image/png;base64,{base64.b64encode(png).decode()}" for png in screenshots)
    await club.set_screen("light", 1600, 800)
    await club.tab.goto("about:blank")
    await club.tab.set_content(FRAMES.format(*urls))
    Image.open(io.BytesIO(await club.tab.screenshot())).save(path, quality=92)
