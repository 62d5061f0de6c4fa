package secret

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"strings"
)

// A paper copy is a backup of a seal secret (the 32-byte key that protects a node's secrets on
// disk) in a form that a person can write down and type in again:
//
//	# keycustodian: seal secret
//	0001 0203 0405 0607 b71b
//	0809 0a0b 0c0d 0e0f 6ccd
//	1011 1213 1415 1617 51bb
//	1819 1a1b 1c1d 1e1f db61
//
// Each of the four lines encodes 8 bytes of the secret and a 2-byte checksum, so that a typing
// error can be traced to its line. The parser ignores spaces, tabs, hyphens, line breaks and lines
// that begin with '#'.
//
// The sizes below count decoded bytes. Each byte takes two hexadecimal digits.
const (
	paperCopyLines   = 4
	paperLineKeySize = KeySize / paperCopyLines // the part of the secret in one line
	paperLineSize    = paperLineKeySize + 2     // that part and its checksum
	paperCopySize    = paperCopyLines * paperLineSize
)

// Lengths of the formatted text, in characters.
const (
	paperLineDigits   = 2 * paperLineSize
	paperGroupTextLen = 5 // two bytes as four digits, followed by a space or a newline
	paperLineTextLen  = paperLineSize / 2 * paperGroupTextLen
)

// FormatPaperCopy formats a 32-byte key as a paper copy, which [ReadKey] accepts. comment becomes
// the first line and should say whose key it is. It must not contain a line break or any other
// character below U+0020. The caller must wipe the result.
func FormatPaperCopy(key *Bytes, comment string) (*Bytes, error) {
	if strings.ContainsFunc(comment, func(r rune) bool { return r < ' ' }) {
		return nil, errors.New("secret: the comment of a paper copy must be one line without control characters")
	}
	header := "# " + comment + "\n"
	text := New(len(header) + paperCopyLines*paperLineTextLen)
	sizeOK := false
	text.With(func(out []byte) {
		copy(out, header)
		body := out[len(header):]
		key.With(func(p []byte) {
			sizeOK = len(p) == KeySize
			if !sizeOK {
				return
			}
			for line := range paperCopyLines {
				encodePaperLine(body[line*paperLineTextLen:], line, paperKeyPart(p, line))
			}
		})
	})
	if !sizeOK {
		return nil, errors.New("secret: a seal secret must be 32 bytes long")
	}
	return text, nil
}

// paperKeyPart returns the part of key that belongs in the line with the given zero-based index.
func paperKeyPart(key []byte, line int) []byte {
	return key[line*paperLineKeySize : (line+1)*paperLineKeySize]
}

// encodePaperLine writes the line with the given zero-based index, including its newline, to the
// first paperLineTextLen bytes of dst.
func encodePaperLine(dst []byte, line int, keyPart []byte) {
	var raw [paperLineSize]byte
	defer Wipe(raw[:])
	copy(raw[:], keyPart)
	binary.BigEndian.PutUint16(raw[paperLineKeySize:], paperLineChecksum(line, keyPart))

	for i := range paperLineSize / 2 {
		group := dst[i*paperGroupTextLen:]
		hex.Encode(group, raw[2*i:2*i+2])
		group[paperGroupTextLen-1] = ' '
	}
	dst[paperLineTextLen-1] = '\n' // replaces the space after the last group
}

// paperLineChecksum returns the checksum of the line with the given zero-based index: the low 16
// bits of the CRC-32 of the line's number, counted from 1, followed by its part of the key. The
// checksum detects a wrong digit, two transposed digits and a line in the wrong position.
func paperLineChecksum(line int, keyPart []byte) uint16 {
	crc := crc32.ChecksumIEEE([]byte{byte(line + 1)})
	return uint16(crc32.Update(crc, crc32.IEEETable, keyPart))
}

// parsePaperCopy returns the key in a paper copy. Its errors report a wrong length or the numbers of
// the mistyped lines, and do not quote the text.
func parsePaperCopy(text []byte) (*Bytes, error) {
	digits := extractPaperDigits(text)
	defer Wipe(digits)
	if len(digits) != 2*paperCopySize {
		return nil, fmt.Errorf("found %d characters, but a paper copy of a seal secret must have %d digits",
			len(digits), 2*paperCopySize)
	}

	key := New(KeySize)
	var badLines []string
	key.With(func(k []byte) {
		for line := range paperCopyLines {
			lineDigits := digits[line*paperLineDigits : (line+1)*paperLineDigits]
			ok := decodePaperLine(line, lineDigits, paperKeyPart(k, line))
			if !ok {
				badLines = append(badLines, fmt.Sprint(line+1))
			}
		}
	})
	if badLines != nil {
		key.Wipe()
		return nil, fmt.Errorf("the paper copy has a wrong digit in line %s of %d: compare your input with the paper",
			strings.Join(badLines, " and "), paperCopyLines)
	}
	return key, nil
}

// extractPaperDigits returns a copy of text without comment lines, spaces, tabs, hyphens and line
// breaks. It does not check that the remaining characters are digits. The caller must wipe the
// result.
func extractPaperDigits(text []byte) []byte {
	digits := make([]byte, 0, len(text))
	inComment, atLineStart := false, true
	for _, c := range text {
		if c == '\n' {
			inComment = false
		} else if atLineStart && c == '#' {
			inComment = true
		}
		atLineStart = c == '\n'
		if !inComment && strings.IndexByte(" \t\r\n-", c) < 0 {
			digits = append(digits, c)
		}
	}
	return digits
}

// decodePaperLine decodes the digits of the line with the given zero-based index, and reports
// whether they are well formed and match their checksum. It copies the line's part of the key to
// keyPart, which may be nil if the caller only wants to validate the line.
func decodePaperLine(line int, digits, keyPart []byte) bool {
	if len(digits) != paperLineDigits {
		return false
	}
	var raw [paperLineSize]byte
	defer Wipe(raw[:])
	_, err := hex.Decode(raw[:], digits)
	copy(keyPart, raw[:paperLineKeySize])
	checksum := binary.BigEndian.Uint16(raw[paperLineKeySize:])
	return err == nil && checksum == paperLineChecksum(line, raw[:paperLineKeySize])
}
