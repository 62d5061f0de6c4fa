package escrowfile

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/base32"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// The text form of an escrow file is for storage on paper, and is specified in docs/format.md. Each line consists of a
// three-digit number, data in base32, and a four-character checksum that locates typing errors.
//
// The data starts with a header: the version (1 byte), the number of lines (2 bytes), and a prefix of the SHA-256
// checksum that ends the binary file. The binary file follows, without its checksum and compressed with DEFLATE.
const (
	paperVersion       = 1
	checksumOffset     = 3
	checksumPrefixSize = 8
	paperHeaderSize    = checksumOffset + checksumPrefixSize
	bytesPerLine       = 30
	maxLines           = 999
)

const paperHeading = `keycustodian escrow share of %[1]s; %[2]d of %[3]d shares are needed
KCV %[4]s, sharing %.16[5]s, made %[6]s
This share is encrypted. The age key of this recipient is needed too:
%[7]s
Type or scan the numbered lines into a file; case and spaces are ignored.
Then run: nodectl dkek check FILE --identity KEYFILE

`

var (
	// crockford is Crockford's base32 encoding, whose alphabet omits letters that are easily misread.
	crockford = base32.NewEncoding("0123456789ABCDEFGHJKMNPQRSTVWXYZ").WithPadding(base32.NoPadding)

	lookAlikes = strings.NewReplacer("O", "0", "Ø", "0", "I", "1", "L", "1", "|", "1", "U", "V", "\r", "\n")
	separators = regexp.MustCompile(`[^0-9A-Z\n]+`)
	// dataLine matches a normalised line's number, data and checksum.
	dataLine = regexp.MustCompile(`(?m)^(\d{3})(\w{2,48})(\w{4})$`)
	// paperStart matches one of the first lines, even if it is mistyped, and so identifies the text form.
	paperStart = regexp.MustCompile(`(?m)^00[1-9]\w{50,54}$`)

	errPaper = errors.New("cannot read the text form of an escrow file")
)

// PaperText returns the text form of f, which can be printed and typed back in. The share stays encrypted.
func (f File) PaperText() string {
	end := len(f.Content) - sha256.Size
	var body bytes.Buffer
	w, _ := flate.NewWriter(&body, flate.BestCompression) // the level is valid, and writing to a buffer cannot fail
	w.Write(f.Content[:end])
	w.Close()
	count := (paperHeaderSize + body.Len() + bytesPerLine - 1) / bytesPerLine
	header := binary.BigEndian.AppendUint16([]byte{paperVersion}, uint16(count))
	heading := fmt.Sprintf(paperHeading, f.PersonName, f.Sharing.Plan.Threshold, len(f.People), f.KCV(),
		f.SharingHash(), words.Time(time.UnixMilli(f.Time)), f.Person().Recipient)
	return heading + formatLines(slices.Concat(header, f.Content[end:end+checksumPrefixSize], body.Bytes()))
}

// formatLines returns data as numbered lines with checksums.
func formatLines(data []byte) (text string) {
	first := crockford.EncodeToString(data[:min(len(data), bytesPerLine)])
	for i, chunk := range slices.Collect(slices.Chunk(data, bytesPerLine)) {
		line := crockford.EncodeToString(chunk)
		groups := bytes.Join(slices.Collect(slices.Chunk([]byte(line), 4)), []byte(" "))
		text += fmt.Sprintf("%03d  %s  %s\n", i+1, groups, lineChecksum(first, i+1, line))
	}
	return text
}

// lineChecksum returns the last group of a line. It also covers the data of the first line, which identifies the file,
// so that a line from another person's sheet is rejected.
func lineChecksum(first string, number int, line string) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s%03d%s", first, number, line))
	return crockford.EncodeToString(sum[:])[:4]
}

// normalise reduces typed or scanned text to line ends and the characters of the alphabet.
func normalise(content []byte) string {
	text := strings.ToUpper(string(textfile.Plain(bytes.Clone(content))))
	return separators.ReplaceAllString(lookAlikes.Replace(text), "")
}

// parseLines returns the data of the lines with a correct checksum, by their numbers. It skips all other lines, because
// a mistyped line cannot be distinguished from a heading or from a printer's footer.
func parseLines(text string) (map[int][]byte, error) {
	// In a match m, m[1] is the line's number, m[2] its data, and m[3] its checksum.
	matches := dataLine.FindAllStringSubmatch(text, -1)
	isFirst := func(m []string) bool { return m[1] == "001" && m[3] == lineChecksum(m[2], 1, m[2]) }
	first := slices.IndexFunc(matches, isFirst) // without a correct first line, no other line can be checked
	lines, previous := map[int][]byte{}, 0
	for _, m := range matches {
		number, _ := strconv.Atoi(m[1])
		data, err := crockford.DecodeString(m[2])
		// The first line of a second sheet also counts as correct, so that it is reported as a duplicate.
		isCorrect := first >= 0 && (isFirst(m) || m[3] == lineChecksum(matches[first][2], number, m[2]))
		switch {
		case err != nil || !isCorrect: // skip the line
		case lines[number] != nil:
			return nil, fmt.Errorf("line %03d appears twice", number)
		case number < previous:
			return nil, fmt.Errorf("line %03d must come before line %03d", number, previous)
		default:
			lines[number], previous = data, number
		}
	}
	return lines, nil
}

// decodePaper returns the binary escrow file for a normalised text form.
func decodePaper(text string) ([]byte, error) {
	lines, err := parseLines(text)
	if err != nil {
		return nil, err
	}
	data := lines[1]
	if len(data) < paperHeaderSize {
		return nil, errors.New("line 001 is mistyped or missing, and is needed to check the other lines")
	} else if data[0] != paperVersion {
		return nil, fmt.Errorf("format version %d requires a later release: upgrade this program", data[0])
	}
	var faulty []string
	lineCount := min(int(binary.BigEndian.Uint16(data[1:])), maxLines)
	for number := 2; number <= lineCount; number++ {
		if lines[number] == nil {
			faulty = append(faulty, fmt.Sprintf("line %03d", number))
		}
		data = append(data, lines[number]...)
	}
	if faulty != nil {
		return nil, fmt.Errorf("mistyped or missing: %s", strings.Join(faulty, ", "))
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
