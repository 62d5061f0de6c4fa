package secret

import (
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

// FormatPaperCopy formats a 32-byte key as a paper copy, which [ReadKey] accepts. comment becomes
// the first line and should say whose key it is. It must not contain a line break or any other
// character below U+0020. The caller must wipe the result.
func FormatPaperCopy(key *Bytes, comment string) (*Bytes, error) {
	if strings.ContainsFunc(comment, func(r rune) bool { return r < ' ' }) {
		return nil, errors.New("secret: the comment of a copy is one line")
	}
	header := "# " + comment + "\n"
	text := New(len(header) + paperCopySize/2*5) // two bytes take four digits and a separator
	sizeOK := false
	text.With(func(out []byte) {
		out = out[copy(out, header):]
		key.With(func(p []byte) {
			if sizeOK = len(p) == KeySize; !sizeOK {
				return
			}
			for line := range paperCopyLines {
				var raw [paperLineSize]byte
				defer Wipe(raw[:])
				copy(raw[:], p[line*paperLineKeySize:][:paperLineKeySize])
				sum := paperLineChecksum(line, raw[:paperLineKeySize])
				raw[paperLineKeySize], raw[paperLineKeySize+1] = byte(sum>>8), byte(sum)
				for i := 0; i < paperLineSize; i += 2 {
					hex.Encode(out, raw[i:i+2])
					out[4] = ' '
					if i+2 == paperLineSize {
						out[4] = '\n'
					}
					out = out[5:]
				}
			}
		})
	})
	if !sizeOK {
		return nil, errors.New("secret: a seal secret has 32 bytes")
	}
	return text, nil
}

// paperLineChecksum returns the checksum of the line with the given zero-based index: the low 16
// bits of the CRC-32 of the line's number, counted from 1, followed by its part of the key. The
// checksum detects a wrong digit, two transposed digits and a line in the wrong position.
func paperLineChecksum(line int, keyPart []byte) uint16 {
	return uint16(crc32.Update(crc32.ChecksumIEEE([]byte{byte(line + 1)}), crc32.IEEETable, keyPart))
}

// parsePaperCopy returns the key in a paper copy. Its errors identify the mistyped lines by number,
// and do not quote them.
func parsePaperCopy(text []byte) (*Bytes, error) {
	digits := extractPaperDigits(text)
	defer Wipe(digits)
	if len(digits) != 2*paperCopySize {
		return nil, fmt.Errorf("found %d characters, but a copy of a seal secret has %d digits",
			len(digits), 2*paperCopySize)
	}

	key, badLines := New(KeySize), []string(nil)
	key.With(func(k []byte) {
		for line := range paperCopyLines {
			if !decodePaperLine(line, digits[line*2*paperLineSize:][:2*paperLineSize],
				k[line*paperLineKeySize:][:paperLineKeySize]) {
				badLines = append(badLines, fmt.Sprint(line+1))
			}
		}
	})
	if badLines != nil {
		key.Wipe()
		return nil, fmt.Errorf("a digit is wrong in line %s of %d", strings.Join(badLines, " and "), paperCopyLines)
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
		inComment = inComment && c != '\n' || atLineStart && c == '#'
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
	if len(digits) != 2*paperLineSize {
		return false
	}
	var raw [paperLineSize]byte
	defer Wipe(raw[:])
	_, err := hex.Decode(raw[:], digits)
	copy(keyPart, raw[:paperLineKeySize])
	return err == nil && paperLineChecksum(line, raw[:paperLineKeySize]) == uint16(raw[paperLineKeySize])<<8|uint16(raw[paperLineKeySize+1])
}
