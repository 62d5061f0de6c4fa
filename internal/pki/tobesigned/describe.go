// Package tobesigned says in words what a signature over some bytes would mean, and carries these bytes
// from a caller to the code that asks for approvals.
//
// [Describe] reads the signed part of an X.509 certificate, CRL or certificate request, an SSH certificate,
// an SSH signature and an SSH login. The bytes are foreign. So a kind is named only if all bytes belong to
// it, each field that is not understood gets a line of its own, and all text is printable ASCII.
//
// The wording may change in any release. Programs outside this module cannot import the package.
package tobesigned

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Kind is a format of signed bytes.
type Kind string

// The kinds. All but Other are made to be shown to others.
const (
	Certificate    Kind = "X.509 certificate"
	CRL            Kind = "certificate revocation list"
	Request        Kind = "certificate request"
	SSHCertificate Kind = "SSH certificate"
	SSHSignature   Kind = "SSH signature"
	SSHLogin       Kind = "SSH login"
	Other          Kind = "other bytes"
)

// Description is what some bytes say.
type Description struct {
	Kind  Kind
	Title string // a phrase such as: a CA certificate for CN="Issuing CA"
	Lines []Line
}

// Line is one fact. Its Label is ours, and foreign text is in quotes.
type Line struct {
	Label, Text string
	Warning     bool // it gives unusual power, or is not understood or not shown
}

// Limits of a description. What is left out gets a warning.
const (
	maxLinesPerLabel = 100  // lines with one label
	maxTextLen       = 1000 // bytes of a line's text, and of bytes that are shown as text
	maxTitleLen      = 200  // bytes
)

// readers return false unless the bytes are of their kind, from the first to the last.
var readers = map[Kind]func(*report, []byte) bool{
	Certificate: readCertificate, CRL: readCRL, Request: readRequest,
	SSHCertificate: readSSHCertificate, SSHSignature: readSSHSignature, SSHLogin: readSSHLogin,
}

// Describe returns what the bytes say. If no kind reads them, or more than one, they are [Other].
func Describe(message []byte) Description {
	var found []Description
	for kind, read := range readers {
		if r := new(report); read(r, message) {
			found = append(found, r.description(kind))
		}
	}
	if len(found) == 1 {
		return found[0]
	}
	r := &report{title: words.Count(len(message), "byte") + " of no known format"}
	if isShortText(message) {
		r.title = "a text of " + words.Count(len(message), "byte")
		for line := range strings.Lines(string(message)) {
			r.add("text", quote(line))
		}
	} else {
		r.warn("content", "NOT UNDERSTOOD: save the bytes, and read them with another program")
	}
	return r.description(Other)
}

func isShortText(message []byte) bool {
	isBinary := func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }
	return len(message) <= maxTextLen && utf8.Valid(message) && !strings.ContainsFunc(string(message), isBinary)
}

// report collects the lines of a description.
type report struct {
	title string
	lines []Line
}

func (r *report) add(label, text string) { r.lines = append(r.lines, Line{Label: label, Text: text}) }

func (r *report) warn(label, text string) {
	r.lines = append(r.lines, Line{Label: label, Text: text, Warning: true})
}

// description applies the limits. Each label has its own, so that a long list pushes no other fact out.
func (r *report) description(kind Kind) Description {
	d := Description{Kind: kind, Title: r.title}
	if len(d.Title) > maxTitleLen {
		d.Title = d.Title[:maxTitleLen] + "..."
	}
	count := map[string]int{}
	var truncated []string
	for _, line := range r.lines {
		if count[line.Label]++; count[line.Label] > maxLinesPerLabel {
			if !slices.Contains(truncated, line.Label) {
				truncated = append(truncated, line.Label)
			}
			continue
		}
		if more := len(line.Text) - maxTextLen; more > 0 {
			line.Text, line.Warning = fmt.Sprintf("%s... %s NOT SHOWN", line.Text[:maxTextLen], words.Count(more, "more character")), true
		}
		d.Lines = append(d.Lines, line)
	}
	for _, label := range truncated {
		text := fmt.Sprintf("%d more of %q: save the bytes, and read them with another program", count[label]-maxLinesPerLabel, label)
		d.Lines = append(d.Lines, Line{Label: "NOT SHOWN", Text: text, Warning: true})
	}
	return d
}

// quote writes foreign text in ASCII, so that no letter passes for another or changes the direction of
// writing. It leaves no two blanks in a row, with which text could pass for a row of a table.
func quote[T ~string | ~[]byte](text T) string {
	return strings.ReplaceAll(strconv.QuoteToASCII(string(text)), "  ", ` \x20`)
}
