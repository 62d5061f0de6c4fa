"""MkDocs hooks that build a website from pages written for GitHub, and check the result.

MkDocs' own parser is not CommonMark, and turns code blocks in lists into prose, so markdown-it renders the pages.
"""
import html
import logging
import posixpath
import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown.extensions.toc import nest_toc_tokens
from markdown_it import MarkdownIt
from mkdocs.structure.files import File
from mkdocs.structure.toc import get_toc

REPOSITORY = "https://github.com/keycustodian/keycustodian/blob/main/"
SITE_PAGES = Path(__file__).resolve().parents[2] / "bin/.site-pages"  # `make site` generates these pages first.
LONG_CELL = 60  # characters
parser = MarkdownIt().enable(["table", "strikethrough"])
log = logging.getLogger("mkdocs.site")  # In strict mode, a warning fails the build.


def links_of(token):
    return [child for child in token.children or [] if child.type == "link_open"]


def site_pages():
    return sorted(page.relative_to(SITE_PAGES).as_posix() for page in SITE_PAGES.rglob("*.md"))


def on_config(config):
    """Derives the navigation from the index. A page appears under the first heading that links to the whole page."""
    docs = Path(config.docs_dir)
    unlisted = {page.relative_to(docs).as_posix() for page in docs.rglob("*.md")} - {"README.md"}
    outline = [{"level": 0, "entries": ["README.md"]}]
    tokens = parser.parse((docs / "README.md").read_text())
    for opening, inline in zip(tokens, tokens[1:]):
        if opening.type == "heading_open" and opening.tag != "h1":
            section = {"level": int(opening.tag[1]), "entries": []}
            outline = [parent for parent in outline if parent["level"] < section["level"]]
            outline[-1]["entries"].append({inline.content: section["entries"]})
            outline.append(section)
        for target in [link.attrs["href"] for link in links_of(inline)]:
            if target in unlisted and len(outline) > 1:
                unlisted.remove(target)
                outline[-1]["entries"].append(target)
    config.nav = outline[0]["entries"] + sorted(unlisted)
    reference = next(entry["Reference"] for entry in config.nav if isinstance(entry, dict) and "Reference" in entry)
    reference[:0] = site_pages()


def on_files(files, config):
    """Adds the pages that only the website has."""
    for page in site_pages():
        files.append(File(page, str(SITE_PAGES), config.site_dir, config.use_directory_urls))


def on_page_markdown(_text, **_):
    return ""  # Bypasses MkDocs' parser, which would warn about the links that leave docs/.


def label_wide_tables(tokens):
    """Marks the tables of prose that have three columns or more, so that a phone shows each row as a labelled block."""
    for token, following in zip(tokens, tokens[1:]):
        if token.type == "table_open":
            table, titles, cells = token, [], 0
        elif token.type == "th_open":
            titles.append("".join(child.content for child in following.children))
        elif token.type == "td_open":
            token.attrs["data-title"] = titles[cells % len(titles)]
            cells += 1
            if len(titles) >= 3 and sum(len(child.content) for child in following.children) > LONG_CELL:
                table.attrs["data-wide"] = ""


def on_page_content(_html, page, files, **_):
    """Renders a page with GitHub's anchors. Links to anything but a file of the manual lead to the repository."""
    tokens, headings, slugs = parser.parse(Path(page.file.abs_src_path).read_text()), [], []
    if page.file.src_uri == "reference/devices.md":  # Only the site shows the generated table of operations.
        tokens += parser.parse((Path(__file__).resolve().parents[2] / "hsm/testdata/operations.md").read_text())
    for opening, inline in zip(tokens, tokens[1:]):
        if opening.type == "heading_open":
            title = "".join(child.content for child in inline.children if child.type != "html_inline")
            slug = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
            opening.attrs["id"] = f"{slug}-{slugs.count(slug)}" if slug in slugs else slug
            slugs.append(slug)
            headings.append({"level": int(opening.tag[1]), "id": opening.attrs["id"], "name": html.escape(title)})
        for link in links_of(inline):
            url = urlsplit(link.attrs["href"])
            if url.scheme or not url.path:
                continue
            path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page.file.src_uri), url.path))
            if file := files.get_file_from_path(posixpath.relpath(path, "docs")):
                link.attrs["href"] = url._replace(path=file.url_relative_to(page.file)).geturl()
            elif Path(page.file.abs_src_path).parent.joinpath(url.path).exists():
                link.attrs["href"] = url._replace(path=REPOSITORY + path).geturl()
    label_wide_tables(tokens)
    page.title, page.toc = headings[0]["name"], get_toc(nest_toc_tokens(headings))
    return parser.renderer.render(tokens, parser.options, {})


def on_post_page(output, page, **_):
    """Warns about a code block that became prose, for example because its fence is indented too far."""
    shown = html.unescape(output)
    for token in parser.parse(Path(page.file.abs_src_path).read_text()):
        has_stray_fence = token.type != "fence" and re.search(r"(?m)^\s*```", token.content)
        is_missing = token.type in ("fence", "code_block") and token.content + "</code></pre>" not in shown
        if has_stray_fence or is_missing:
            log.warning(f"{page.file.src_uri}:{token.map[0] + 1}: the code block is not rendered as code")


def on_post_build(config):
    """Warns about broken links and anchors, and about resources on another host."""
    site = Path(config.site_dir).resolve()
    pages = {path: path.read_text() for path in site.rglob("*.html")}
    del pages[site / "404.html"]  # Its links begin at the root of the web server.
    for path, text in pages.items():
        for tag, target in set(re.findall(r'<(\w+)[^<>]* (?:href|src)="([^"]*)"', text)):
            url = urlsplit(html.unescape(target))
            file = Path(posixpath.normpath(path.parent / unquote(url.path))) if url.path else path
            if url.scheme or url.netloc:
                if tag != "a":
                    log.warning(f"{path} loads {target} from another host")
            elif not file.exists():
                log.warning(f"{path} links to {target}, which does not exist")
            elif url.fragment and f' id="{unquote(url.fragment)}"' not in pages.get(file, ""):
                log.warning(f"{path} links to {target}, which has no such anchor")
