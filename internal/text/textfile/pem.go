package textfile

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"regexp"
	"strings"
)

// PEM is a parsed PEM file.
type PEM struct {
	// Blocks holds the blocks in the order in which they appear.
	Blocks []*pem.Block
	// Before is the text in front of the first block, or the whole text if there is none.
	Before []byte
	// After is the text after the last block, with surrounding white space removed.
	After []byte
}

// utf16Begin occurs in the BEGIN line of a block that is encoded in UTF-16 of either byte order.
var utf16Begin = []byte("-\x00-\x00B\x00E\x00G\x00I\x00N\x00")

// Blocks parses a PEM file in any encoding that [Plain] accepts. The lines may be indented, as in a YAML file, and an
// END line needs no line ending, as when files without a final newline are concatenated. Blocks takes ownership of
// content. It returns an error with a line number if a block is damaged or truncated, or if the file mixes UTF-8 and
// UTF-16.
func Blocks(content []byte) (PEM, error) {
	utf8At, utf16At := bytes.Index(content, []byte("-----BEGIN ")), bytes.Index(content, utf16Begin)
	if utf8At >= 0 && utf16At >= 0 {
		line := 1 + bytes.Count(content[:max(utf8At, utf16At)], []byte("\n"))
		return PEM{}, fmt.Errorf("line %d: the file mixes UTF-8 and UTF-16: save the whole file as UTF-8", line)
	}
	text := normaliseLines(Plain(content))
	file := PEM{Before: text}
	rest := text
	for {
		// pem.Decode silently skips a damaged block, so search the skipped text for a BEGIN line.
		// It also requires the END line to end after its dashes, so pass it nothing beyond them.
		length := firstBlockEnd(rest)
		block, _ := pem.Decode(rest[:length])
		skipped := rest
		if block != nil {
			// Decode consumed the skipped text and then the block, which starts at the last BEGIN line.
			skipped = rest[:length]
			if end := bytes.LastIndex(skipped, []byte("-----BEGIN ")); end >= 0 {
				skipped = skipped[:end]
			}
		}
		if at := indexBeginLine(skipped); at >= 0 {
			line := 1 + bytes.Count(text[:len(text)-len(rest)+at], []byte("\n"))
			return PEM{}, fmt.Errorf("line %d: the PEM block is damaged or has no END line", line)
		}
		if block == nil {
			break
		}
		if file.Blocks == nil {
			file.Before = skipped
		}
		file.Blocks = append(file.Blocks, block)
		rest = bytes.TrimLeft(rest[length:], " \t\uFEFF") // a concatenated file may start here
	}
	if file.Blocks != nil {
		file.After = bytes.TrimSpace(rest)
	}
	return file, nil
}

// endLine matches the END line of a block, up to its closing dashes.
var endLine = regexp.MustCompile(`\n-----END .*?-----`)

// firstBlockEnd returns the offset after the closing dashes of the first block in text, or len(text) if there are none.
func firstBlockEnd(text []byte) int {
	if begin := indexBeginLine(text); begin >= 0 {
		if found := endLine.FindIndex(text[begin:]); found != nil {
			return begin + found[1]
		}
	}
	return len(text)
}

// StandardPEM rewrites a PEM file that [Blocks] accepts in the form that crypto/tls and crypto/x509 require. Any other
// file is only converted with [Plain], because those packages skip a damaged block and can still use the others.
// StandardPEM takes ownership of content.
func StandardPEM(content []byte) (standard []byte) {
	text := Plain(content)
	scratch := bytes.Clone(text)
	defer clear(scratch) // it may contain a private key
	file, err := Blocks(scratch)
	if err != nil {
		return text
	}
	for _, block := range file.Blocks {
		standard = append(standard, pem.EncodeToMemory(block)...)
	}
	return standard
}

// indexBeginLine returns the offset of the first line that starts a PEM block, or -1.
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

// normaliseLines removes indentation and converts CRLF and CR to LF, in place. It also removes byte-order marks at the
// start of any line, because concatenated files can contain several.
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
	clear(text[len(out):]) // the unused tail may contain part of a private key
	return out
}

// DescribeTypes lists the types of the blocks for use in a message, as in "a CERTIFICATE and a PUBLIC KEY".
func (f PEM) DescribeTypes() string {
	names := make([]string, len(f.Blocks))
	for i, block := range f.Blocks {
		article := "a "
		if strings.ContainsAny(block.Type[:min(1, len(block.Type))], "AEIOR") { // R is for "an RSA ..."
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
