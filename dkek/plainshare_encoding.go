package dkek

import (
	"bytes"
	"crypto/sha256"
	"encoding/base32"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A [PlainShare] is a standalone Shamir share of a DKEK that a person keeps. It has a binary encoding
// for files and a text encoding for paper. The binary encoding is:
//
//	offset  size  field
//	     0     8  plainMagic
//	     8     8  ID of the set of shares
//	    16     1  threshold
//	    17     8  check value of the DKEK
//	    25     1  x coordinate of the share
//	    26    32  y coordinate of the share
//	    58     8  checksum: the start of the SHA-256 hash of the preceding bytes
//
// The text encoding is plainTextPrefix followed by the binary encoding in unpadded base32, with a
// dash between groups of five characters.
const (
	plainMagic        = "KCPLAIN1"
	plainChecksumSize = 8
	plainBodySize     = plainYOffset + Size // without the checksum
	plainSize         = plainBodySize + plainChecksumSize
	plainTextPrefix   = "KCPLAIN-"
	maxPlainTextSize  = 512 // longest text accepted, in bytes
	plainGroupSize    = 5   // characters between two dashes

	plainSetIDOffset     = len(plainMagic)
	plainThresholdOffset = plainSetIDOffset + len(SetID{})
	plainKCVOffset       = plainThresholdOffset + 1
	plainXOffset         = plainKCVOffset + len(KCV{})
	plainYOffset         = plainXOffset + 1
)

// EncodeBinary returns the 66-byte binary encoding of the share. The caller must wipe the result.
func (s *PlainShare) EncodeBinary() (*Secret, error) {
	if s.point.Len() != pointSize {
		return nil, &ShareError{Op: "write plain share", Reason: Wiped}
	}
	encoded := secret.New(plainSize)
	encoded.With(func(dst []byte) {
		// dst is large enough, so these appends write directly into the secret's memory.
		body := append(dst[:0], plainMagic...)
		body = append(body, s.setID[:]...)
		body = append(body, byte(s.threshold))
		body = append(body, s.kcv[:]...)
		s.point.With(func(point []byte) { // point is y (Size bytes) || x (1 byte)
			body = append(body, point[Size])     // x
			body = append(body, point[:Size]...) // y
		})
		checksum := sha256.Sum256(body)
		copy(dst[plainBodySize:], checksum[:])
	})
	return encoded, nil
}

// EncodeText returns the text encoding of the share, which consists of letters, digits and dashes.
// The caller must wipe the result.
func (s *PlainShare) EncodeText() (*Secret, error) {
	binary, err := s.EncodeBinary()
	if err != nil {
		return nil, err
	}
	defer binary.Wipe()

	var text *Secret
	binary.With(func(p []byte) {
		encoding := base32.StdEncoding.WithPadding(base32.NoPadding)
		chars := make([]byte, encoding.EncodedLen(plainSize))
		encoding.Encode(chars, p)

		// Allocate more than enough, since growing the slice would leave an unwiped copy.
		out := make([]byte, 0, 2*len(chars))
		out = append(out, plainTextPrefix...)
		for i, c := range chars {
			if i > 0 && i%plainGroupSize == 0 {
				out = append(out, '-')
			}
			out = append(out, c)
		}
		secret.Wipe(chars)
		text = secret.Take(out) // copies out into a Secret and wipes the slice
	})
	return text, nil
}

// ParsePlainShare decodes a share in either the binary or the text encoding. Text is not case
// sensitive, and its groups may be separated by any dashes, spaces, tabs and line breaks. A node's
// [ShareFile] is rejected as [WrongKind].
func ParsePlainShare(data *Secret) (*PlainShare, error) {
	var share *PlainShare
	var reason Reason
	data.With(func(encoded []byte) { share, reason = decodePlainShare(encoded) })
	if reason != notRejected {
		return nil, &ShareError{Op: "read plain share", Reason: reason}
	}
	return share, nil
}

// decodePlainShare detects which encoding data has, and returns the share or the reason for rejecting it.
func decodePlainShare(data []byte) (*PlainShare, Reason) {
	if bytes.HasPrefix(data, []byte(shareFileMagic)) {
		return nil, WrongKind
	}
	if bytes.HasPrefix(data, []byte(plainMagic)) {
		return parsePlainShareBinary(data)
	}
	binary := make([]byte, plainSize)
	defer secret.Wipe(binary)
	if reason := decodePlainShareText(binary, data); reason != notRejected {
		return nil, reason
	}
	return parsePlainShareBinary(binary)
}

// decodePlainShareText converts the text encoding to the binary encoding and stores it in dst, which
// must be plainSize bytes long. It returns the reason for rejecting text, or notRejected on success.
func decodePlainShareText(dst, text []byte) Reason {
	if len(text) > maxPlainTextSize {
		return BadLength
	}

	// The text must start with the word KCPLAIN, in any case, and a separator. The separator need not be
	// the dash with which plainTextPrefix ends.
	text = bytes.TrimSpace(text)
	wordLen := len(plainTextPrefix) - 1 // without the dash
	startsWithWord := len(text) > wordLen && bytes.EqualFold(text[:wordLen], []byte(plainTextPrefix[:wordLen]))
	if !startsWithWord || !isSeparator(text[wordLen]) {
		return BadFormat
	}

	// Remove the separators and convert to upper case.
	chars := make([]byte, 0, maxPlainTextSize)
	defer secret.Wipe(chars[:maxPlainTextSize])
	for _, c := range text[wordLen:] {
		switch {
		case 'a' <= c && c <= 'z':
			chars = append(chars, c-'a'+'A')
		case !isSeparator(c):
			chars = append(chars, c)
		}
	}

	encoding := base32.StdEncoding.WithPadding(base32.NoPadding)
	switch wantLen := encoding.EncodedLen(plainSize); {
	case len(chars) < wantLen:
		return Truncated
	case len(chars) > wantLen:
		return BadLength
	}
	if _, err := encoding.Decode(dst, chars); err != nil {
		return Damaged
	}

	// The last character has unused bits, so a typing error in it can decode to the same bytes.
	// Accept only the canonical character.
	reencoded := make([]byte, len(chars))
	defer secret.Wipe(reencoded)
	encoding.Encode(reencoded, dst)
	if !bytes.Equal(reencoded, chars) {
		return Damaged
	}
	return notRejected
}

// isSeparator reports whether c may separate the characters of the text encoding.
func isSeparator(c byte) bool {
	switch c {
	case '-', ' ', '\n', '\r', '\t':
		return true
	}
	return false
}

// parsePlainShareBinary decodes the binary encoding. It returns the share or the reason for rejecting it.
func parsePlainShareBinary(data []byte) (*PlainShare, Reason) {
	switch {
	case len(data) < plainSize:
		return nil, Truncated
	case len(data) > plainSize:
		return nil, BadLength
	}
	if sum := sha256.Sum256(data[:plainBodySize]); !bytes.Equal(sum[:plainChecksumSize], data[plainBodySize:]) {
		return nil, Damaged
	}
	if !bytes.HasPrefix(data, []byte(plainMagic)) {
		return nil, BadFormat
	}

	share := &PlainShare{threshold: int(data[plainThresholdOffset])}
	copy(share.setID[:], data[plainSetIDOffset:])
	copy(share.kcv[:], data[plainKCVOffset:])
	if share.threshold < 2 { // SplitPlain never creates such a share
		return nil, BadFormat
	}
	if data[plainXOffset] == 0 {
		return nil, ZeroX
	}

	// The encoding has x before y, whereas PlainShare.point has y before x.
	share.point = secret.New(pointSize)
	share.point.With(func(point []byte) {
		copy(point, data[plainYOffset:plainBodySize])
		point[Size] = data[plainXOffset]
	})
	return share, notRejected
}
