package escrowfile

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// The reader of the text form ignores the layout. It reduces the text to one string of the alphabet's characters, and
// finds the lines in that string by their checksums. The checksum of the whole file then confirms the result.

// These sizes count characters.
const (
	numberSize   = 3
	dataSize     = bytesPerLine * 8 / 5
	checksumSize = 4
	lineSize     = numberSize + dataSize + checksumSize
)

const (
	// firstDataPrefix starts the data of line 001 in version 1 of the format.
	firstDataPrefix = "040"
	// maxNumberGap is how far from the previous line the number of an unnumbered line is searched for.
	maxNumberGap = 3
)

var (
	lookAlikes = strings.NewReplacer("O", "0", "Ø", "0", "I", "1", "L", "1", "|", "1", "U", "V")

	// groups matches the data of a line as it is printed.
	groups = regexp.MustCompile(`\b([0-9A-Z]{4}[\s-]+){11}[0-9A-Z]{4}\b`)

	errPaper    = errors.New("cannot read the text form of an escrow file")
	errNotPaper = errors.New("not the text form of an escrow file")
)

// readPaper returns the binary escrow file for content in the text form. It returns errNotPaper if content does not
// resemble that form. Its errors never quote content.
func readPaper(content []byte) ([]byte, error) {
	text := plainText(content)
	decoded, err := decodePaper(normalise(text))
	if err != nil && strings.Contains(text, "|") {
		// A bar is usually a misread 1, but may also be the border of a table or the margin of a quotation.
		if decoded, err := decodePaper(normalise(strings.ReplaceAll(text, "|", ""))); err == nil {
			return decoded, nil
		}
	}
	if err != nil && !resemblesPaper(text) {
		return nil, errNotPaper
	}
	return decoded, err
}

// plainText returns the text of a file in upper case.
func plainText(content []byte) string {
	return strings.ToUpper(string(textfile.Plain(bytes.Clone(content))))
}

// normalise reduces text in upper case to the characters of the alphabet.
func normalise(text string) string {
	return strings.Map(func(r rune) rune {
		if (r >= '0' && r <= '9') || (r >= 'A' && r <= 'Z') {
			return r
		}
		return -1
	}, lookAlikes.Replace(text))
}

// resemblesPaper reports whether text has the heading, a correct first line, the groups of a line, or three
// consecutive line numbers at the right distance.
func resemblesPaper(text string) bool {
	stream := normalise(text)
	if strings.Contains(stream, normalise(strings.ToUpper(paperTitle))) || indexFirstLine(stream) >= 0 {
		return true
	}
	// Hexadecimal dumps and prose also have groups of four characters.
	isBase32 := func(s string) bool {
		return strings.ContainsAny(s, "0123456789") && strings.ContainsAny(s, "GHJKMNPQRSTVWXYZ")
	}
	if slices.ContainsFunc(groups.FindAllString(text, -1), isBase32) {
		return true
	}
	for at := numberSize; at+2*lineSize <= len(stream); at++ {
		n := numberBefore(stream, at)
		if n > 0 && numberBefore(stream, at+lineSize) == n+1 && numberBefore(stream, at+2*lineSize) == n+2 {
			return true
		}
	}
	return false
}

// numberBefore returns the line number that precedes stream[at], or 0 if there is none.
func numberBefore(stream string, at int) (number int) {
	for _, digit := range stream[max(at-numberSize, 0):at] {
		if digit > '9' {
			return 0
		}
		number = 10*number + int(digit-'0')
	}
	return number
}

// isFirstLine reports whether the data of a correct line 001 starts at stream[at].
func isFirstLine(stream string, at int) bool {
	rest := stream[at:]
	if len(rest) < dataSize || (numberBefore(stream, at) != 1 && !strings.HasPrefix(rest, firstDataPrefix)) {
		return false
	}
	return strings.HasPrefix(rest[dataSize:], lineChecksum(rest[:dataSize], 1, rest[:dataSize]))
}

// indexFirstLine returns the position of the data of the first correct line 001, or -1.
func indexFirstLine(stream string) int {
	for at := range len(stream) {
		if isFirstLine(stream, at) {
			return at
		}
	}
	return -1
}

// A sheet is a normalised text whose line 001 has been found.
type sheet struct {
	stream     string
	first      string // the data of line 001, which every checksum covers
	lineCount  int
	isNumbered bool // whether line 001 was typed with its number, and so presumably every line
}

// lineAt returns the number and data of the correct line whose data starts at s.stream[at], or 0 if there is none.
// previous is the number of the preceding line.
func (s sheet) lineAt(at, previous int) (number int, data string) {
	rest := s.stream[at:]
	if isFirstLine(s.stream, at) { // also that of a second sheet, so that it is reported as a duplicate
		return 1, rest[:dataSize]
	}
	lowest, highest := previous-maxNumberGap, previous+maxNumberGap
	if s.isNumbered {
		lowest = numberBefore(s.stream, at)
		highest = lowest
	}
	for number := max(lowest, 2); number <= min(highest, s.lineCount); number++ {
		// Only the last line can be short. If several sizes match by chance, the longest includes the true data, and
		// the decompression ignores the excess.
		for size := bytesPerLine; size == bytesPerLine || (number == s.lineCount && size > 0); size-- {
			end := crockford.EncodedLen(size)
			if end <= len(rest) && strings.HasPrefix(rest[end:], lineChecksum(s.first, number, rest[:end])) {
				return number, rest[:end]
			}
		}
	}
	return 0, ""
}

// findLines returns the data of the lines with a correct checksum, by their numbers. It skips all other text, because
// a mistyped line cannot be distinguished from a heading or from a printer's footer.
func (s sheet) findLines() (map[int]string, error) {
	lines, previous := map[int]string{}, 0
	for at := 0; at < len(s.stream); at++ {
		number, data := s.lineAt(at, previous)
		switch {
		case number == 0:
		case number > 1 && lines[number] != "" && lines[number] != data: // other text has matched by chance
		case lines[number] != "":
			return nil, fmt.Errorf("line %03d appears twice", number)
		case number < previous:
			return nil, fmt.Errorf("line %03d must come before line %03d", number, previous)
		default:
			lines[number], previous = data, number
			at += len(data) + checksumSize - 1
		}
	}
	return lines, nil
}

// decodeLines returns the bytes that the lines in a normalised text encode.
func decodeLines(stream string) ([]byte, error) {
	at := indexFirstLine(stream)
	if at < 0 {
		return nil, errors.New("line 001 is mistyped or missing, and is needed to check the other lines: " +
			"the file must be plain text, in which that line has its number and 13 groups of four characters")
	}
	s := sheet{stream: stream, first: stream[at : at+dataSize], isNumbered: strings.HasSuffix(stream[:at], "001")}
	header, _ := crockford.DecodeString(s.first) // a normalised text has no invalid characters
	if header[0] != paperVersion {
		return nil, fmt.Errorf("format version %d requires a later release: upgrade this program", header[0])
	}
	s.lineCount = min(int(binary.BigEndian.Uint16(header[1:])), maxLines)
	lines, err := s.findLines()
	if err != nil {
		return nil, err
	}
	encoded := s.first
	var faulty []string
	for number := 2; number <= s.lineCount; number++ {
		if lines[number] == "" {
			faulty = append(faulty, fmt.Sprintf("line %03d", number))
		}
		encoded += lines[number]
	}
	if faulty != nil {
		return nil, fmt.Errorf("mistyped or missing: %s", strings.Join(faulty, ", "))
	}
	return crockford.DecodeString(encoded)
}

// decodePaper returns the binary escrow file for a normalised text.
func decodePaper(stream string) ([]byte, error) {
	data, err := decodeLines(stream)
	if err != nil {
		return nil, err
	}
	body := flate.NewReader(bytes.NewReader(data[paperHeaderSize:]))
	content, err := io.ReadAll(io.LimitReader(body, escrow.MaxFileSize))
	sum := sha256.Sum256(content)
	if err != nil || !bytes.HasPrefix(sum[:], data[checksumOffset:paperHeaderSize]) {
		return nil, errors.New("each line matches its checksum, but the whole file does not: " +
			"check that all lines come from the same printout")
	}
	return append(content, sum[:]...), nil
}
