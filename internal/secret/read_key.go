package secret

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"strings"
)

// ReadKey fetches a 256-bit key, such as a seal secret, from source. The key may be in the form of
// 32 raw bytes, 64 hexadecimal digits, or a paper copy: lines of digits with checksums, as written
// by [FormatPaperCopy]. The caller must wipe the result.
//
// Text of 32 hexadecimal digits has the length of a raw key, but only half the strength, so ReadKey
// rejects it.
func ReadKey(ctx context.Context, source Source, secretName string) (*Bytes, error) {
	// If source prompts, let the user type a paper copy line by line.
	text, err := source(context.WithValue(ctx, promptContextKey{}, promptFunc(promptKey)))
	if err != nil {
		return nil, err
	}
	if rawKey := cloneRawKeyAlternative(text); rawKey != nil {
		text.Wipe()
		return rawKey, nil
	}
	if converted := Converted(text); converted != nil && converted.Len() >= 2*KeySize && text.Len() > KeySize {
		defer text.Wipe()
		text = converted.Clone() // digits with a no-break space or a comment in Latin-1
	}

	switch text.Len() {
	case KeySize: // raw bytes
		if isHexAndSeparators(text) {
			text.Wipe()
			return nil, fmt.Errorf("%s: the input is incomplete (only 32 hexadecimal digits and separators): "+
				"expected 64 digits, or the %d digits of a paper copy", secretName, 2*paperCopySize)
		}
		return text, nil
	case 2 * KeySize: // hexadecimal
		defer text.Wipe()
		return decodeHexKey(text, secretName)
	default:
		defer text.Wipe()
		return decodePaperKey(text, secretName)
	}
}

// decodeHexKey decodes a key of 64 hexadecimal digits.
func decodeHexKey(text *Bytes, secretName string) (*Bytes, error) {
	var err error
	key := New(KeySize)
	text.With(func(digits []byte) {
		key.With(func(dst []byte) { _, err = hex.Decode(dst, digits) })
	})
	if err != nil {
		key.Wipe()
		return nil, fmt.Errorf("%s: the input has 64 characters, but they are not all hexadecimal digits", secretName)
	}
	return key, nil
}

// decodePaperKey decodes a paper copy. If text is too short for one, the error lists all accepted forms.
func decodePaperKey(text *Bytes, secretName string) (*Bytes, error) {
	if text.Len() < 2*paperCopySize {
		return nil, fmt.Errorf("%s: must be 64 hexadecimal digits, 32 raw bytes, or the %d digits of a paper copy",
			secretName, 2*paperCopySize)
	}
	var key *Bytes
	var err error
	text.With(func(p []byte) { key, err = parsePaperCopy(p) })
	if err != nil {
		return nil, fmt.Errorf("%s: %w", secretName, err)
	}
	return key, nil
}

// cloneRawKeyAlternative recovers a raw key that a Source mistook for text and normalised, for
// example because the key happens to begin with a UTF-16 byte-order mark. The original bytes are then
// among the [Alternatives] of text.
//
// It returns a copy of the first alternative that consists of [KeySize] bytes of binary data, or nil
// if there is none. It also returns nil if normalising produced hexadecimal digits, because the input
// then really was text.
func cloneRawKeyAlternative(text *Bytes) *Bytes {
	for _, alt := range Alternatives(text) {
		isRawKey := false
		alt.With(func(p []byte) { isRawKey = len(p) == KeySize && !isText(p) })
		if isRawKey && !isHexAndSeparators(text) {
			return alt.Clone()
		}
	}
	return nil
}

// isHexAndSeparators reports whether text contains only hexadecimal digits, spaces, hyphens and line
// breaks.
func isHexAndSeparators(text *Bytes) (ok bool) {
	text.With(func(p []byte) {
		ok = !bytes.ContainsFunc(p, func(r rune) bool {
			return !strings.ContainsRune("0123456789abcdefABCDEF -\r\n", r)
		})
	})
	return ok
}
