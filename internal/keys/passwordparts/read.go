package passwordparts

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Labels are the lines of a part, as sc-hsm-tool shows them.
var Labels = []string{"Prime", "Share ID", "Share value"}

// names are the lines in errors.
var names = []string{"prime", "share ID", "share value"}

// part is the text of a part, or its first lines.
type part struct {
	lines     int
	prime     field
	id, value uint64
}

// read reads the lines of another part, and checks them against the parts that are there.
func (p *Parts) read(text []byte) (part, error) {
	var read part
	text = compact(text)
	defer secret.Wipe(text)
	for line := range bytes.SplitSeq(text, []byte("\n")) {
		if len(line) == 0 {
			continue
		}
		if read.lines == len(Labels) {
			return read, errors.New("there are more than three lines")
		}
		label := compact([]byte(Labels[read.lines]))
		line = bytes.TrimPrefix(line, label)
		var err error
		switch read.lines {
		case 0:
			err = p.readPrime(line, &read)
		case 1:
			err = p.readID(line, &read)
		case 2:
			err = p.readValue(line, &read)
		}
		if err != nil {
			return read, err
		}
		read.lines++
	}
	return read, nil
}

func (p *Parts) readPrime(digits []byte, read *part) error {
	number, err := hexadecimal(digits, names[0])
	read.prime = field(number)
	switch {
	case err != nil:
		return err
	case !read.prime.valid():
		return errors.New("a digit of the prime is wrong")
	case len(p.ids) > 0 && read.prime != p.prime:
		return errors.New("another prime than the first custodian's: this part belongs to another share file")
	}
	return nil
}

// readID reads a share ID. sc-hsm-tool shows it in decimal digits, but takes hexadecimal ones, so
// some custodians have noted A for 10.
func (p *Parts) readID(digits []byte, read *part) error {
	base := 10
	if rest, found := bytes.CutPrefix(digits, []byte("0x")); found || bytes.ContainsAny(digits, "abcdef") {
		digits, base = rest, 16
	}
	if len(digits) <= 3 { // a longer text may be a share value, of which no string is made
		read.id, _ = strconv.ParseUint(string(digits), base, 16)
	}
	switch {
	case read.id == 0 || read.id > Max:
		return errors.New("a share ID is a number from 1 to 255")
	case p.has(read.id):
		return errors.New("this share ID was given before: each custodian has another one")
	}
	return nil
}

func (p *Parts) readValue(digits []byte, read *part) (err error) {
	read.value, err = hexadecimal(digits, names[2])
	if err == nil && read.value >= uint64(read.prime) {
		err = errors.New("the share value is larger than the prime: a digit is wrong, or it belongs to another share file")
	}
	return err
}

// hexadecimal reads a number of up to 8 bytes. sc-hsm-tool shows two digits for each byte, and
// leaves out zero bytes at the beginning.
func hexadecimal(digits []byte, name string) (uint64, error) {
	digits = bytes.TrimPrefix(digits, []byte("0x"))
	if len(digits) == 0 || len(digits) > 2*size || len(digits)%2 == 1 {
		return 0, fmt.Errorf("the %s has %d digits, not %d", name, 2*size, len(digits))
	}
	var number [size]byte
	defer secret.Wipe(number[:])
	if _, err := hex.Decode(number[size-len(digits)/2:], digits); err != nil {
		return 0, fmt.Errorf("the %s has a character that is no hexadecimal digit", name)
	}
	return binary.BigEndian.Uint64(number[:]), nil
}

// compact returns text in lower case, without blanks, separators and byte-order marks. The caller
// wipes the result.
func compact(text []byte) []byte {
	out := make([]byte, 0, len(text))
	for len(text) > 0 {
		r, length := utf8.DecodeRune(text)
		switch {
		case r == '\n' || r == '\r':
			out = append(out, '\n')
		case text[0] >= 0xFE, r == 0: // UTF-16
		case unicode.IsSpace(r), strings.ContainsRune(":-\uFEFF", r):
		case r < utf8.RuneSelf:
			out = append(out, byte(unicode.ToLower(r)))
		default:
			out = append(out, '?')
		}
		text = text[length:]
	}
	return out
}
