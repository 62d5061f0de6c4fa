package textfile

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"strings"
)

// PEM is a file with PEM blocks.
type PEM struct {
	// Blocks are all blocks, in their order.
	Blocks []*pem.Block
	// Before is the text in front of the first block, or the whole text if there is none.
	Before []byte
	// After is what follows the last block, without blanks around it.
	After []byte
}

// utf16Begin is a part of a block's first line in UTF-16 of either byte order.
var utf16Begin = []byte("-\x00-\x00B\x00E\x00G\x00I\x00N\x00")

// Blocks reads PEM as people save it: see [Plain]. Its lines may be indented, as in a YAML file. It
// takes over content. An error means that a block is damaged or cut off, and names its line.
func Blocks(content []byte) (PEM, error) {
	if utf8At, utf16At := bytes.Index(content, []byte("-----BEGIN ")), bytes.Index(content, utf16Begin); utf8At >= 0 && utf16At >= 0 {
		line := 1 + bytes.Count(content[:max(utf8At, utf16At)], []byte("\n"))
		return PEM{}, fmt.Errorf("line %d: only a part of the file is in UTF-16: save all of it in UTF-8", line)
	}
	text := normaliseLines(Plain(content))
	file := PEM{Before: text}
	rest := text
	for {
		block, after := pem.Decode(rest)
		skipped := rest
		if block != nil {
			skipped = rest[:len(rest)-len(after)]
			if end := bytes.LastIndex(skipped, []byte("-----BEGIN ")); end >= 0 {
				skipped = skipped[:end]
			}
		}
		if at := indexBeginLine(skipped); at >= 0 {
			line := 1 + bytes.Count(text[:len(text)-len(rest)+at], []byte("\n"))
			return PEM{}, fmt.Errorf("line %d: the PEM block that begins there is damaged or has no end", line)
		}
		if block == nil {
			break
		}
		if file.Blocks == nil {
			file.Before = skipped
		}
		file.Blocks, rest = append(file.Blocks, block), after
	}
	if file.Blocks != nil {
		file.After = bytes.TrimSpace(rest)
	}
	return file, nil
}

// indexBeginLine returns where a line begins a PEM block, or -1.
func indexBeginLine(text []byte) int {
	const begin = "-----BEGIN "
	if bytes.HasPrefix(text, []byte(begin)) {
		return 0
	}
	if at := bytes.Index(text, []byte("\n"+begin)); at >= 0 {
		return at + 1
	}
	return -1
}

// normaliseLines removes the blanks at the beginning of each line, in place, and the line ends of
// Windows and of old Macs. A byte-order mark counts as a blank: files that were joined have several.
func normaliseLines(text []byte) []byte {
	out := text[:0]
	atLineStart := true
	for i := 0; i < len(text); i++ {
		c := text[i]
		switch {
		case atLineStart && bytes.HasPrefix(text[i:], utf8BOM):
			i += len(utf8BOM) - 1
			continue
		case c == '\r' && i+1 < len(text) && text[i+1] == '\n':
			continue
		case c == '\r':
			c = '\n'
		case atLineStart && (c == ' ' || c == '\t'):
			continue
		}
		out = append(out, c)
		atLineStart = c == '\n'
	}
	clear(text[len(out):])
	return out
}

// DescribeTypes lists the blocks for a message: a CERTIFICATE and a PUBLIC KEY.
func (f PEM) DescribeTypes() string {
	names := make([]string, len(f.Blocks))
	for i, block := range f.Blocks {
		article := "a "
		if strings.ContainsAny(block.Type[:min(1, len(block.Type))], "AEIOR") {
			article = "an "
		}
		names[i] = article + fmt.Sprintf("%.40s", block.Type)
	}
	if len(names) > 3 {
		names = append(names[:2], fmt.Sprintf("%d more", len(names)-2))
	}
	if n := len(names) - 1; n > 0 {
		return strings.Join(names[:n], ", ") + " and " + names[n]
	}
	return strings.Join(names, "")
}
