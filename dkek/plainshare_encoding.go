package dkek

import (
	"bytes"
	"crypto/sha256"
	"encoding/base32"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// The binary form: magic (8) || set (8) || threshold (1) || KCV (8) || x (1) ||
// y (32) || first 8 bytes of SHA-256 of all before them. The text form is
// plainTextPrefix and its base32 without padding, in groups of five.
const (
	plainMagic        = "KCPLAIN1"
	plainChecksumSize = 8
	plainBodySize     = len(plainMagic) + len(SetID{}) + 1 + len(KCV{}) + 1 + Size
	plainSize         = plainBodySize + plainChecksumSize
	plainTextPrefix   = "KCPLAIN-"
	maxPlainTextSize  = 512
	plainGroupSize    = 5
	plainXOffset      = plainBodySize - Size - 1
)

// EncodeBinary returns the share's 66 bytes for a file.
func (s *PlainShare) EncodeBinary() (*Secret, error) {
	if s.point.Len() != Size+1 {
		return nil, &ShareError{Op: "write plain share", Reason: Wiped}
	}
	out := secret.New(plainSize)
	out.With(func(q []byte) {
		b := append(q[:0], plainMagic...)
		b = append(b, s.setID[:]...)
		b = append(b, byte(s.threshold))
		b = append(b, s.kcv[:]...)
		s.point.With(func(p []byte) {
			b = append(b, p[Size])
			b = append(b, p[:Size]...)
		})
		sum := sha256.Sum256(b)
		copy(q[plainBodySize:], sum[:])
	})
	return out, nil
}

// EncodeText returns the share as letters, digits and dashes, for paper.
func (s *PlainShare) EncodeText() (*Secret, error) {
	binary, err := s.EncodeBinary()
	if err != nil {
		return nil, err
	}
	defer binary.Wipe()
	var text *Secret
	binary.With(func(p []byte) {
		letters := make([]byte, base32.StdEncoding.WithPadding(base32.NoPadding).EncodedLen(plainSize))
		base32.StdEncoding.WithPadding(base32.NoPadding).Encode(letters, p)
		out := make([]byte, 0, 2*len(letters))
		out = append(out, plainTextPrefix...)
		for i, letter := range letters {
			if i > 0 && i%plainGroupSize == 0 {
				out = append(out, '-')
			}
			out = append(out, letter)
		}
		secret.Wipe(letters)
		text = secret.Take(out)
	})
	return text, nil
}

// ParsePlainShare reads either form; in text, case, spaces, line ends and dashes
// do not matter.
func ParsePlainShare(data *Secret) (*PlainShare, error) {
	var share *PlainShare
	reason := BadFormat
	data.With(func(p []byte) {
		binary := p
		switch {
		case bytes.HasPrefix(p, []byte(shareFileMagic)):
			reason = WrongKind
			return
		case !bytes.HasPrefix(p, []byte(plainMagic)):
			binary = make([]byte, plainSize)
			defer secret.Wipe(binary)
			if reason = decodePlainShareText(binary, p); reason != "" {
				return
			}
		}
		share, reason = parsePlainShareBinary(binary)
	})
	if reason != "" {
		return nil, &ShareError{Op: "read plain share", Reason: reason}
	}
	return share, nil
}

// decodePlainShareText decodes the text form into plainSize bytes.
func decodePlainShareText(binary, text []byte) Reason {
	if len(text) > maxPlainTextSize {
		return BadLength
	}
	text = bytes.TrimSpace(text)
	name := len(plainTextPrefix) - 1
	if len(text) <= name || !bytes.EqualFold(text[:name], []byte(plainTextPrefix[:name])) || !isSeparator(text[name]) {
		return BadFormat
	}
	letters := make([]byte, 0, maxPlainTextSize)
	defer secret.Wipe(letters[:maxPlainTextSize])
	for _, c := range text[name:] {
		switch {
		case 'a' <= c && c <= 'z':
			letters = append(letters, c-'a'+'A')
		case !isSeparator(c):
			letters = append(letters, c)
		}
	}
	encoding := base32.StdEncoding.WithPadding(base32.NoPadding)
	switch want := encoding.EncodedLen(plainSize); {
	case len(letters) < want:
		return Truncated
	case len(letters) > want:
		return BadLength
	}
	if _, err := encoding.Decode(binary, letters); err != nil {
		return Damaged
	}
	// The last letter has unused bits, so several letters decode alike. Only one is accepted.
	again := make([]byte, len(letters))
	defer secret.Wipe(again)
	if encoding.Encode(again, binary); !bytes.Equal(again, letters) {
		return Damaged
	}
	return ""
}

// isSeparator reports whether c may stand between two letters.
func isSeparator(c byte) bool { return c == '-' || c == ' ' || c == '\n' || c == '\r' || c == '\t' }

// parsePlainShareBinary reads the binary form.
func parsePlainShareBinary(binary []byte) (*PlainShare, Reason) {
	switch {
	case len(binary) < plainSize:
		return nil, Truncated
	case len(binary) > plainSize:
		return nil, BadLength
	}
	if sum := sha256.Sum256(binary[:plainBodySize]); !bytes.Equal(sum[:plainChecksumSize], binary[plainBodySize:]) {
		return nil, Damaged
	}
	body, found := bytes.CutPrefix(binary, []byte(plainMagic))
	if !found {
		return nil, BadFormat
	}
	share := &PlainShare{threshold: int(body[len(SetID{})])}
	copy(share.setID[:], body)
	copy(share.kcv[:], body[len(SetID{})+1:])
	if share.threshold < 2 {
		return nil, BadFormat
	}
	if binary[plainXOffset] == 0 {
		return nil, ZeroX
	}
	share.point = secret.New(Size + 1)
	share.point.With(func(q []byte) {
		copy(q, binary[plainXOffset+1:plainBodySize])
		q[Size] = binary[plainXOffset]
	})
	return share, ""
}
