package keyread

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// An Encoding specifies how a file represents a symmetric key. Nothing in the file can show that: applications use the
// same 64 digits as a key of 32 bytes, or of 64.
type Encoding string

// These are the encodings.
const (
	Raw    Encoding = "raw"    // the file's bytes are the key
	Hex    Encoding = "hex"    // white space, colons and a leading 0x are ignored
	Base64 Encoding = "base64" // either alphabet, with or without padding; white space is ignored
	Text   Encoding = "text"   // the text in UTF-8 is the key, without its final line ending
)

// Encodings lists all encodings.
var Encodings = []Encoding{Raw, Hex, Base64, Text}

// fromSymmetric parses a file that holds only an AES or HMAC key of type o.Type.
func fromSymmetric(content []byte, o Options) (*File, error) {
	text := textfile.Plain(bytes.Clone(content))
	defer secret.Wipe(text)
	if o.Encoding == "" {
		// A random key may start with a byte-order mark by chance, so at the right length only UTF-8 counts as text.
		hasKeySize := len(content) == o.Type.Bits()/8
		if isText(content) || (!hasKeySize && isText(text)) {
			return nil, errors.New("the file is text, which could stand for several keys: " +
				"pass --encoding hex or base64, or --encoding text if your application uses the text itself as the key")
		}
		o.Encoding = Raw
	}

	var key []byte
	var err error
	switch o.Encoding {
	case Raw:
		key = bytes.Clone(content)
	case Text:
		key = bytes.Clone(bytes.TrimSuffix(bytes.TrimSuffix(text, []byte("\n")), []byte("\r")))
	case Hex:
		key, err = decodeHex(text)
	case Base64:
		key, err = decodeBase64(text)
	}
	if err != nil {
		secret.Wipe(key)
		return nil, fmt.Errorf("the file is not valid %s", o.Encoding) // err would quote a part of the key
	}
	if len(key) != o.Type.Bits()/8 {
		secret.Wipe(key)
		return nil, sizeError(len(key), o)
	}
	format := "the encoding " + string(o.Encoding)
	if o.Type.Family() == hsm.FamilyHMAC {
		return singleKeyFile(format, keyblob.HMAC{Key: key})
	}
	return singleKeyFile(format, keyblob.AES{Key: key})
}

// isText reports whether content is UTF-8 without control characters other than white space.
func isText(content []byte) bool {
	isControl := func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }
	return len(content) > 0 && utf8.Valid(content) && !bytes.ContainsFunc(content, isControl)
}

// withoutSeparators returns a copy of text without white space and without the given character.
func withoutSeparators(text []byte, separator rune) []byte {
	return bytes.Map(func(r rune) rune {
		if r == separator || unicode.IsSpace(r) {
			return -1
		}
		return r
	}, text)
}

func decodeHex(text []byte) ([]byte, error) {
	digits := withoutSeparators(text, ':')
	defer secret.Wipe(digits)
	return hex.AppendDecode(nil, bytes.TrimPrefix(digits, []byte("0x")))
}

func decodeBase64(text []byte) ([]byte, error) {
	digits := withoutSeparators(text, '=')
	defer secret.Wipe(digits)
	if bytes.ContainsAny(digits, "-_") {
		return base64.RawURLEncoding.AppendDecode(nil, digits)
	}
	return base64.RawStdEncoding.AppendDecode(nil, digits)
}

func sizeError(size int, o Options) error {
	err := fmt.Errorf("the file has %d bytes in the encoding %s, but a key of type %s must have %d",
		size, o.Encoding, o.Type, o.Type.Bits()/8)
	if o.Type.Family() == hsm.FamilyHMAC {
		return fmt.Errorf("%w: a shorter key gives the same HMACs if you write it in hexadecimal and append zeros", err)
	}
	return err
}
