"""`make screenshots`: the README's loop and the screenshots of the docs, from a real group of three.

The loop is what Chromium showed, at the speed at which it did. The strip below it is drawn here, from what somebody sent to the
wiki meanwhile and when that was confirmed; if a sentence is lost, or writing does not go on in time, there is no loop.
The invitation on `people.webp` lets nobody in, since its group
is gone, but it holds the addresses of this computer: record in a network namespace to publish none.
"""

from __future__ import annotations

import asyncio
import base64
import io
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import aiohttp
from book_club import CHROMIUM, LOOKS, PAGES, Club, book_club
from computers import deploy, everything, page
from patience import eventually
from PIL import Image, ImageDraw, ImageFont

from colla.cli.demo import wiki
from colla.model.service import Keeps

FOLDER = Path(__file__).parent.parent / "docs" / "pictures"
FRAMES, FRAME_S, UNPLUGGED_AT_S = 80, 0.1, 0.7
WIDTH, HEIGHT, STRIP, MARGIN = 880, 560, 112, 28
SITE = "books"
SENTENCES = (
    (0.0, "We meet on Friday."),
    (0.3, "Ben brings soup."),
    (3.6, "Did the lights just go out?"),
    (6.6, "Never mind."),
    (7.0, "Chapter four!"),
)
"""When each is sent."""
LIGHT, GREEN, AMBER = "#efece6", "#5ecb96", "#f0b35a"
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


async def offer_wiki(club: Club, base: Path) -> str:
    """All three keep it; returns who runs it, which is not the computer of the page."""
    attic, *others = club.computers.values()
    for computer in others:
        await computer.ask(lambda client: client.contribute(everything(("static", "process"))))
    (base / "wiki").mkdir()
    shutil.copy(wiki.__file__, base / "wiki")
    await deploy(
        attic, base / "wiki", "wiki", 1, environment="process", command=("python3", "wiki.py"), keeps=Keeps()
    )
    await eventually(lambda: page(attic, "wiki"))

    async def writer() -> str:
        report = await attic.ask(lambda client: client.data("wiki"))
        return report.holder if sum(seat.role == "voter" for seat in report.seats) == 3 else ""

    return await eventually(writer)


async def record(club: Club, victim: str) -> tuple[list[tuple[float, bytes]], list[float]]:
    """What the page showed from when on, and when each sentence was confirmed; in seconds of the loop."""
    await club.look("light", WIDTH, HEIGHT)
    await club.visit("")
    await club.tab.mouse.move(0, 0)
    shown = [(0.0, await club.tab.screenshot())]
    camera = await club.tab.context.new_cdp_session(club.tab)
    gateway = (await club.computers["attic"].ask(lambda client: client.node())).gateway
    began_s = time.time()

    async def keep(frame: dict[str, Any]) -> None:
        shown.append((frame["metadata"]["timestamp"] - began_s, base64.b64decode(frame["data"])))
        await camera.send("Page.screencastFrameAck", {"sessionId": frame["sessionId"]})

    async def write(at_s: float, sentence: str) -> float:
        await asyncio.sleep(at_s)
        async with aiohttp.request(
            "POST", f"http://{gateway}/", data=sentence, headers={"Host": "wiki.localhost"}
        ) as answer:
            answer.raise_for_status()
        return time.time() - began_s

    camera.on("Page.screencastFrame", keep)
    await camera.send("Page.startScreencast", {"format": "png"})
    visits = asyncio.gather(*(write(*one) for one in SENTENCES))
    await asyncio.sleep(UNPLUGGED_AT_S)
    await asyncio.to_thread(club.computers[victim].unplug)
    answered = await visits
    await asyncio.sleep(began_s + FRAMES * FRAME_S - time.time())
    await camera.send("Page.stopScreencast")
    there = await page(club.computers["attic"], "wiki") or ""
    if lost := [sentence for _, sentence in SENTENCES if sentence not in there]:
        raise RuntimeError(f"The wiki has lost {lost}: that is a fault of colla.")
    if max(answered) > (FRAMES - 1) * FRAME_S:
        raise RuntimeError(f"The last sentence came after {max(answered):.1f} s. Is this computer busy?")
    return shown, answered


def frame(at_s: float, shown: bytes, answered: list[float], victim: str) -> Image.Image:
    image = Image.new("RGB", (WIDTH, HEIGHT + STRIP), "#1d1c1a")
    image.paste(Image.open(io.BytesIO(shown)))
    draw, font = ImageDraw.Draw(image), ImageFont.load_default(19)
    count = sum(one <= at_s for one in answered)
    draw.text(
        (MARGIN, HEIGHT + 16),
        f"Anna writes in the wiki: confirmed {count}, lost 0",
        LIGHT,
        font.font_variant(size=24),
    )
    if at_s >= UNPLUGGED_AT_S:
        text = f"{victim} ran it; killed {at_s - UNPLUGGED_AT_S:.0f} s ago"
        draw.text((WIDTH - MARGIN, HEIGHT + 20), text, AMBER, font, anchor="ra")
    left = float(MARGIN)
    for (sent_s, sentence), confirmed_s in zip(SENTENCES, answered, strict=True):
        if sent_s <= at_s:
            word, colour = ("saved", GREEN) if confirmed_s <= at_s else ("saving...", AMBER)
            draw.text((left, HEIGHT + 56), sentence, LIGHT, font)
            draw.text((left, HEIGHT + 80), word, colour, font)
        left += draw.textlength(sentence, font) + 10
    return image


async def main(base: Path) -> None:
    async with book_club(base) as club:
        victim = max(await club.places(SITE, 2))
        await screenshots(club, victim)
        victim = await offer_wiki(club, base)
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
    os.environ["COLLA_PORT_MAPPING"] = "off"
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(asyncio.wait_for(main(Path(temporary)), 600))
