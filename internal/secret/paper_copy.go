package secret

import (
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"strings"
)

// A copy of a seal secret is text that a person keeps, for example on paper, and can type in
// again: four lines of 20 hexadecimal digits, each for 8 bytes of the secret and 2 check bytes.
// Spaces, hyphens and line ends are ignored, and a line that begins with # is a comment.
const (
	paperCopyLines   = 4
	paperLineKeySize = KeySize / paperCopyLines
	paperLineSize    = paperLineKeySize + 2
	paperCopySize    = paperCopyLines * paperLineSize
)

// FormatPaperCopy writes a 256-bit secret as text that [ReadKey] reads. about becomes the first
// line, a comment that says whose secret it is. The caller wipes the result.
func FormatPaperCopy(key *Bytes, about string) (*Bytes, error) {
	if strings.ContainsFunc(about, func(r rune) bool { return r < ' ' }) {
		return nil, errors.New("secret: the comment of a copy is one line")
	}
	head := "# " + about + "\n"
	text := New(len(head) + paperCopySize/2*5) // two bytes are four digits, and a space or newline
	fits := false
	text.With(func(out []byte) {
		out = out[copy(out, head):]
		key.With(func(p []byte) {
			if fits = len(p) == KeySize; !fits {
				return
			}
			for line := range paperCopyLines {
				var whole [paperLineSize]byte
				defer Wipe(whole[:])
				copy(whole[:], p[line*paperLineKeySize:][:paperLineKeySize])
				sum := paperLineChecksum(line, whole[:paperLineKeySize])
				whole[paperLineKeySize], whole[paperLineKeySize+1] = byte(sum>>8), byte(sum)
				for i := 0; i < paperLineSize; i += 2 {
					hex.Encode(out, whole[i:i+2])
					out[4] = ' '
					if i+2 == paperLineSize {
						out[4] = '\n'
					}
					out = out[5:]
				}
			}
		})
	})
	if !fits {
		return nil, errors.New("secret: a seal secret has 32 bytes")
	}
	return text, nil
}

// paperLineChecksum is the low 16 bits of the CRC-32 of a line's number and its part of the secret. One
// wrong digit changes it, and so do two exchanged neighbours and a line in the wrong place.
func paperLineChecksum(line int, part []byte) uint16 {
	return uint16(crc32.Update(crc32.ChecksumIEEE([]byte{byte(line + 1)}), crc32.IEEETable, part))
}

// parsePaperCopy reads what [FormatPaperCopy] wrote. Its errors name lines, but do not repeat their content.
func parsePaperCopy(text []byte) (*Bytes, error) {
	digits := extractPaperDigits(text)
	defer Wipe(digits)
	if len(digits) != 2*paperCopySize {
		return nil, fmt.Errorf("found %d characters, but a copy of a seal secret has %d digits", len(digits), 2*paperCopySize)
	}
	key, wrong := New(KeySize), []string(nil)
	key.With(func(k []byte) {
		for line := range paperCopyLines {
			if !decodePaperLine(line, digits[line*2*paperLineSize:][:2*paperLineSize], k[line*paperLineKeySize:][:paperLineKeySize]) {
				wrong = append(wrong, fmt.Sprint(line+1))
			}
		}
	})
	if wrong != nil {
		key.Wipe()
		return nil, fmt.Errorf("a digit is wrong in line %s of %d", strings.Join(wrong, " and "), paperCopyLines)
	}
	return key, nil
}

// extractPaperDigits returns text without comments, spaces, hyphens and line ends.
func extractPaperDigits(text []byte) []byte {
	digits := make([]byte, 0, len(text))
	comment, begins := false, true
	for _, c := range text {
		comment = comment && c != '\n' || begins && c == '#'
		begins = c == '\n'
		if !comment && strings.IndexByte(" \t\r\n-", c) < 0 {
			digits = append(digits, c)
		}
	}
	return digits
}

// decodePaperLine reads the digits of one line, counted from 0, into its part of the secret. It
// reports whether they agree with their check bytes.
func decodePaperLine(line int, digits, part []byte) bool {
	if len(digits) != 2*paperLineSize {
		return false
	}
	var whole [paperLineSize]byte
	defer Wipe(whole[:])
	_, err := hex.Decode(whole[:], digits)
	copy(part, whole[:paperLineKeySize])
	return err == nil && paperLineChecksum(line, whole[:paperLineKeySize]) == uint16(whole[paperLineKeySize])<<8|uint16(whole[paperLineKeySize+1])
}
