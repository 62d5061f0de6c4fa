package escrowfile

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/base32"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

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

const paperTitle = "keycustodian escrow share of"

const paperHeading = paperTitle + ` %[1]s; %[2]d of %[3]d shares are needed
KCV %[4]s, sharing %.16[5]s, made %[6]s
This share is encrypted. The age key of this recipient is needed too:
%[7]s
Type or scan the numbered lines into a file; case and spaces are ignored.
Then run: nodectl dkek check FILE --identity KEYFILE

`

// crockford is Crockford's base32 encoding, whose alphabet omits letters that are easily misread.
var crockford = base32.NewEncoding("0123456789ABCDEFGHJKMNPQRSTVWXYZ").WithPadding(base32.NoPadding)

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
	return crockford.EncodeToString(sum[:])[:checksumSize]
}
