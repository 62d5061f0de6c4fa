package passwordparts

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Labels are the labels that sc-hsm-tool prints before the three lines of a part.
var Labels = []string{"Prime", "Share ID", "Share value"}

// lineNames are the names of those lines in error messages.
var lineNames = []string{"prime", "share ID", "share value"}

// These are the positions of the lines in a part, in Labels and in lineNames.
const primeLine, idLine, valueLine = 0, 1, 2

// A part is one person's (custodian's) Shamir share of the password of a DKEK share file: the point (id, value) of a
// polynomial modulo prime. It may be incomplete, because the lines are checked as they are typed.
type part struct {
	lines     int // the number of lines parsed
	prime     field
	id, value uint64
}

// parsePart parses up to three lines of a new part, and checks them against the parts already added.
func (p *Parts) parsePart(text []byte) (part, error) {
	var parsed part
	text = normalise(text)
	defer secret.Wipe(text)
	for line := range bytes.SplitSeq(text, []byte("\n")) {
		if len(line) == 0 {
			continue
		}
		if parsed.lines == len(Labels) {
			return parsed, errors.New("the password part has more than three lines: " +
				"expected only the prime, the share ID and the share value")
		}
		label := normalise([]byte(Labels[parsed.lines]))
		line = bytes.TrimPrefix(line, label)
		var err error
		switch parsed.lines {
		case primeLine:
			err = p.parsePrime(line, &parsed)
		case idLine:
			err = p.parseID(line, &parsed)
		case valueLine:
			err = p.parseValue(line, &parsed)
		}
		if err != nil {
			return parsed, err
		}
		parsed.lines++
	}
	return parsed, nil
}

func (p *Parts) parsePrime(digits []byte, parsed *part) error {
	number, err := parseHex(digits, lineNames[primeLine])
	parsed.prime = field(number)
	switch {
	case err != nil:
		return err
	case !parsed.prime.valid(): // not a prime of exactly 64 bits
		return errors.New("a digit of the prime is wrong")
	case len(p.ids) > 0 && parsed.prime != p.prime:
		return errors.New("the prime differs from the first custodian's: this part belongs to another share file")
	}
	return nil
}

// parseID parses a share ID. sc-hsm-tool prints the ID in decimal but reads it in hexadecimal, so some custodians
// have written down A for 10. The ID is therefore hexadecimal if it begins with 0x or contains a letter from a to f.
func (p *Parts) parseID(digits []byte, parsed *part) error {
	base := 10
	if rest, found := bytes.CutPrefix(digits, []byte("0x")); found || bytes.ContainsAny(digits, "abcdef") {
		digits, base = rest, 16
	}
	// An ID has at most 3 digits. Longer text may be the secret share value, typed on the wrong line, so it must not be
	// copied into a string, which cannot be wiped.
	if len(digits) <= 3 {
		parsed.id, _ = strconv.ParseUint(string(digits), base, 16) // invalid text yields 0, which is rejected below
	}
	switch {
	case parsed.id == 0 || parsed.id > Max:
		return errors.New("the share ID must be a number from 1 to 255")
	case p.hasID(parsed.id):
		return errors.New("this share ID was given before: each custodian has a different one")
	}
	return nil
}

func (p *Parts) parseValue(digits []byte, parsed *part) (err error) {
	parsed.value, err = parseHex(digits, lineNames[valueLine])
	if err == nil && parsed.value >= uint64(parsed.prime) {
		err = errors.New(
			"the share value is larger than the prime: a digit is wrong, or it belongs to another share file")
	}
	return err
}

// parseHex parses a hexadecimal number of up to 8 bytes. sc-hsm-tool prints two digits for each byte, and omits
// leading zero bytes. name identifies the number in errors.
func parseHex(digits []byte, name string) (uint64, error) {
	digits = bytes.TrimPrefix(digits, []byte("0x"))
	if len(digits) == 0 || len(digits) > 2*valueSize || len(digits)%2 == 1 {
		return 0, fmt.Errorf("the %s should have %d digits, but has %d: check for a missing or extra digit",
			name, 2*valueSize, len(digits))
	}
	var number [valueSize]byte
	defer secret.Wipe(number[:])
	if _, err := hex.Decode(number[valueSize-len(digits)/2:], digits); err != nil {
		return 0, fmt.Errorf("the %s must contain only hexadecimal digits", name)
	}
	return binary.BigEndian.Uint64(number[:]), nil
}

// normalise returns a lower-case copy of text without spaces and separators. It preserves line breaks. The caller must
// wipe the result.
func normalise(text []byte) []byte {
	out := make([]byte, 0, len(text))
	for len(text) > 0 {
		r, length := utf8.DecodeRune(text)
		switch {
		case r == '\n' || r == '\r':
			out = append(out, '\n')
		case unicode.IsSpace(r), r == ':', r == '-': // skip
		case r < utf8.RuneSelf:
			out = append(out, byte(unicode.ToLower(r)))
		default: // not ASCII: substitute a character that the parsers reject
			out = append(out, '?')
		}
		text = text[length:]
	}
	return out
}
