"""`make picture`: the README's loop and the screenshots of the docs, from a real group of three.

The loop is what Chromium showed, at the speed at which it did. The strip below it is drawn here, from what a visitor of the site
was answered meanwhile; if one request failed there is no loop. The invitation on `people.webp` lets nobody in, since its group
is gone, but it holds the addresses of this computer: record in a network namespace to publish none.
"""

from __future__ import annotations

import asyncio
import base64
import io
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from book_club import CHROMIUM, LOOKS, PAGES, Club, book_club
from computers import page
from PIL import Image, ImageDraw, ImageFont

FOLDER = Path(__file__).parent.parent / "docs" / "pictures"
FRAMES, FRAME_S, UNPLUGGED_AT_S, VISITS = 80, 0.1, 0.2, 40
WIDTH, HEIGHT, STRIP, MARGIN = 880, 560, 92, 28
SITE = "books"
PAINTED = (
    "async () => { scrollTo(0, 0); for (let i = 0; i < 5; i++) await new Promise(requestAnimationFrame) }"
)


async def screenshots(club: Club, victim: str) -> None:
    """Of each page one sheet: light, dark, and a phone."""
    for name, place in PAGES.items():
        await club.visit(place)
        if name == "home":
            await club.tab.get_by_role("button", name=f"{victim}: What if").click()
            await club.tab.locator(".forecast").wait_for()
        elif name == "people":
            await club.tab.get_by_role("button", name="Make an invitation").click()
            await club.tab.get_by_text("Open invitations").wait_for()
        await club.look(*LOOKS[0], 400)
        height = await club.tab.evaluate("document.documentElement.scrollHeight")
        shots = []
        for theme, width in LOOKS:
            await club.look(theme, width, height)
            await club.tab.evaluate(PAINTED)
            shots.append(Image.open(io.BytesIO(await club.tab.screenshot(animations="disabled"))))
        sheet = Image.new("RGBA", (sum(one.width + MARGIN for one in shots) - MARGIN, shots[-1].height))
        for number, one in enumerate(shots):
            sheet.paste(one, (number * (shots[0].width + MARGIN), 0))
        sheet.thumbnail((1600, 1600))
        await asyncio.to_thread(sheet.save, FOLDER / f"{name}.webp", quality=60)


async def record(club: Club, victim: str) -> tuple[list[tuple[float, bytes]], list[float]]:
    """What the page showed from when on, and when each request was answered; in seconds of the loop."""
    await club.look("light", WIDTH, HEIGHT)
    await club.visit("")
    await club.tab.mouse.move(0, 0)
    shown = [(0.0, await club.tab.screenshot())]
    camera = await club.tab.context.new_cdp_session(club.tab)
    began_s = time.time()

    async def keep(frame: dict[str, Any]) -> None:
        shown.append((frame["metadata"]["timestamp"] - began_s, base64.b64decode(frame["data"])))
        await camera.send("Page.screencastFrameAck", {"sessionId": frame["sessionId"]})

    async def visit(number: int) -> float:
        await asyncio.sleep(number * FRAMES * FRAME_S / VISITS)
        if await page(club.computers["attic"], SITE) != SITE:
            raise RuntimeError(f"Request {number} was not answered: that is a fault of colla.")
        return time.time() - began_s

    camera.on("Page.screencastFrame", keep)
    await camera.send("Page.startScreencast", {"format": "png"})
    visits = asyncio.gather(*map(visit, range(VISITS)))
    await asyncio.sleep(UNPLUGGED_AT_S)
    await asyncio.to_thread(club.computers[victim].unplug)
    answered = await visits
    await camera.send("Page.stopScreencast")
    return shown, answered


def frame(at_s: float, shown: bytes, answered: list[float], victim: str) -> Image.Image:
    image = Image.new("RGB", (WIDTH, HEIGHT + STRIP), "#1d1c1a")
    image.paste(Image.open(io.BytesIO(shown)))
    draw, font = ImageDraw.Draw(image), ImageFont.load_default(19)
    count = sum(one <= at_s for one in answered)
    draw.text(
        (MARGIN, HEIGHT + 14),
        f"A visitor of the site '{SITE}': {count} answers, none failed",
        "#efece6",
        font,
    )
    if at_s >= UNPLUGGED_AT_S:
        text = f"{victim} was killed {at_s - UNPLUGGED_AT_S:.0f} s ago"
        draw.text((WIDTH - MARGIN, HEIGHT + 14), text, "#f0b35a", font, anchor="ra")
    step = (WIDTH - 2 * MARGIN + 5) / VISITS
    for number, one in enumerate(answered):
        left = MARGIN + round(number * step)
        draw.rounded_rectangle(
            (left, HEIGHT + 50, left + 15, HEIGHT + 74), 4, "#5ecb96" if one <= at_s else "#383530"
        )
    return image


async def main(base: Path) -> None:
    async with book_club(base) as club:
        victim = max(await club.places(SITE, 2))
        await screenshots(club, victim)
        shown, answered = await record(club, victim)
    moments = [number * FRAME_S for number in range(FRAMES)]
    frames = [
        frame(at_s, max(one for one in shown if one[0] <= at_s)[1], answered, victim) for at_s in moments
    ]
    # With one palette for all, only what changes is stored.
    palette = frames[-1].quantize(128, Image.Quantize.MAXCOVERAGE, kmeans=1)
    first, *rest = (one.quantize(palette=palette, dither=Image.Dither.NONE) for one in frames)
    first.save(FOLDER / "loop.gif", save_all=True, append_images=rest, duration=1000 * FRAME_S, loop=0)
    print(f"Look at them before you commit them: {FOLDER}")


if __name__ == "__main__":
    if CHROMIUM is None:
        sys.exit("The pictures are taken in Chromium: install it (apt install chromium fonts-inter).")
    os.environ["COLLA_ROUTER"] = "off"
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(asyncio.wait_for(main(Path(temporary)), 600))
