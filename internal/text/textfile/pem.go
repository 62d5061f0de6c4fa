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

const beginMarker = "-----BEGIN "

// Blocks parses a PEM file after [TrimLines]. An END line needs no line ending, as when files without a final newline
// are concatenated. Blocks takes ownership of content. If a block is damaged, truncated or quoted, it returns an error
// with the line number. It skips only a block that is commented out with #.
func Blocks(content []byte) (PEM, error) {
	// A file is decoded in one encoding, so any block in another would look like the text around the blocks.
	firstNUL := bytes.IndexByte(bytes.TrimRight(content, "\x00"), 0)
	if firstNUL >= 0 && bytes.Contains(content, []byte(beginMarker)) {
		line := 1 + bytes.Count(content[:firstNUL], []byte("\n"))
		return PEM{}, fmt.Errorf("line %d: the file mixes UTF-8 with UTF-16 or binary data: save it all as UTF-8", line)
	}
	text := TrimLines(content)
	for _, found := range beginLike.FindAllIndex(text, -1) {
		// A BEGIN line may directly follow an END line.
		line := text[found[0]:found[1]]
		if bytes.HasPrefix(line, []byte("-----END ")) {
			_, line, _ = bytes.Cut(line[len("-----END "):], []byte("-----"))
		}
		if !bytes.HasPrefix(bytes.TrimLeftFunc(line, isBlank), []byte(beginMarker)) {
			return PEM{}, fmt.Errorf("line %d: the PEM block's BEGIN line is damaged: "+
				"remove any text before it, and retype its dashes and spaces",
				1+bytes.Count(text[:found[0]], []byte("\n")))
		}
	}
	start := indexBeginLine(text)
	if start < 0 {
		return PEM{Before: text}, nil
	}
	file, rest := PEM{Before: text[:start]}, text
	for ; start >= 0; start = indexBeginLine(rest) {
		rest = rest[start:]
		encoded := rest
		if found := endLine.FindIndex(rest); found != nil {
			encoded = rest[:found[1]]
		}
		// After a block without an END line, pem.Decode would silently return the next one.
		block, _ := pem.Decode(encoded)
		if block == nil || bytes.Count(encoded, []byte(beginMarker)) > 1 {
			line := 1 + bytes.Count(text[:len(text)-len(rest)], []byte("\n"))
			return PEM{}, fmt.Errorf("line %d: the PEM block is damaged or has no END line", line)
		}
		file.Blocks = append(file.Blocks, block)
		rest = bytes.TrimLeftFunc(rest[len(encoded):], isBlank)
	}
	file.After = bytes.TrimSpace(rest)
	return file, nil
}

// beginLike matches a line that resembles a BEGIN line, even after a mail program has changed it, but no comment.
var beginLike = regexp.MustCompile(`(?m)^(?:[^#\n].*)?(?:--|[\x{2010}-\x{2015}]-?)BEGIN[^\w\n].*`)

// endLine matches the END line of a block, up to its closing dashes.
var endLine = regexp.MustCompile(`\n-----END .*?-----`)

// StandardPEM rewrites a PEM file that [Blocks] accepts in the form that crypto/tls and crypto/x509 require. Any other
// file is only converted with [Plain], because those packages skip a damaged block and can still use the others.
// StandardPEM takes ownership of content.
func StandardPEM(content []byte) []byte {
	text := Plain(content)
	scratch := bytes.Clone(text)
	defer clear(scratch) // it may contain a private key
	file, err := Blocks(scratch)
	if err != nil {
		return text
	}
	return file.Encode()
}

// Encode returns the blocks in standard form, without the text around them.
func (f PEM) Encode() (standard []byte) {
	for _, block := range f.Blocks {
		standard = append(standard, pem.EncodeToMemory(block)...)
	}
	return standard
}

// indexBeginLine returns the offset of the first line that starts a PEM block, or -1.
func indexBeginLine(text []byte) int {
	if bytes.HasPrefix(text, []byte(beginMarker)) {
		return 0
	}
	if at := bytes.Index(text, []byte("\n"+beginMarker)); at >= 0 {
		return at + 1
	}
	return -1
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
