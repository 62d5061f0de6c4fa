// Package tobesigned describes a message that is about to be signed, so that approvers can see what the signature would
// authorise. It also carries the message in a context, from the caller to the code that requests approvals.
//
// [Describe] parses the signed part of an X.509 certificate, certificate revocation list (CRL) or certificate request,
// and of an SSH certificate, SSH signature or SSH login. The message is untrusted, so these rules apply:
//
//   - A format is recognised only if the entire message parses as that format.
//   - Each field that is not understood is reported on a line of its own.
//   - All output is printable ASCII.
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

// Kind identifies the format of a message.
type Kind string

// The kinds of message. The recognised formats are designed to be shown to other parties, whereas a message of kind
// Other may be confidential.
const (
	Certificate    Kind = "X.509 certificate"
	CRL            Kind = "certificate revocation list"
	Request        Kind = "certificate request"
	SSHCertificate Kind = "SSH certificate"
	SSHSignature   Kind = "SSH signature"
	SSHLogin       Kind = "SSH login"
	Other          Kind = "other bytes"
)

// Description is a human-readable summary of a message.
type Description struct {
	Kind  Kind
	Title string // a phrase such as: a CA certificate for CN="Issuing CA"
	Lines []Line
}

// A Line describes one field of a message. Label never comes from the message, and strings that do are quoted in Text.
type Line struct {
	Label, Text string
	Warning     bool // whether the field grants unusual privileges, is not understood, or is not shown in full
}

// These constants limit the size of a description. A truncated or omitted line causes a warning.
const (
	maxLinesPerLabel = 100  // lines with the same label
	maxTextLen       = 1000 // bytes in a line's text, and in a message that is shown as plain text
	maxTitleLen      = 200  // bytes in the title
)

// readers has a parser for each recognised kind. A parser returns true only if the entire message is of its kind.
var readers = map[Kind]func(*report, []byte) bool{
	Certificate: readCertificate, CRL: readCRL, Request: readRequest,
	SSHCertificate: readSSHCertificate, SSHSignature: readSSHSignature, SSHLogin: readSSHLogin,
}

// Describe returns a description of message. Its kind is [Other] unless the message parses as exactly one format.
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

// description converts r to a Description within the size limits. Lines are counted separately for each label, so that
// a long list cannot displace other fields.
func (r *report) description(kind Kind) Description {
	d := Description{Kind: kind, Title: r.title}
	if len(d.Title) > maxTitleLen {
		d.Title = d.Title[:maxTitleLen] + "..."
	}
	count := map[string]int{}
	var truncated []string
	for _, line := range r.lines {
		count[line.Label]++
		if count[line.Label] > maxLinesPerLabel {
			if !slices.Contains(truncated, line.Label) {
				truncated = append(truncated, line.Label)
			}
			continue
		}
		if more := len(line.Text) - maxTextLen; more > 0 {
			line.Text = fmt.Sprintf("%s... %s NOT SHOWN", line.Text[:maxTextLen], words.Count(more, "more character"))
			line.Warning = true
		}
		d.Lines = append(d.Lines, line)
	}
	for _, label := range truncated {
		text := fmt.Sprintf("%d more of %q: save the bytes, and read them with another program",
			count[label]-maxLinesPerLabel, label)
		d.Lines = append(d.Lines, Line{Label: "NOT SHOWN", Text: text, Warning: true})
	}
	return d
}

// quote quotes untrusted text in ASCII, so that it cannot use lookalike characters or change the writing direction.
// It also escapes consecutive spaces, with which the text could imitate a row of a table.
func quote[T ~string | ~[]byte](text T) string {
	return strings.ReplaceAll(strconv.QuoteToASCII(string(text)), "  ", ` \x20`)
}
