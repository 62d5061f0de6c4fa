package userfile

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

var errCompressed = errors.New("compressed")

// decompressors maps the first bytes of a compressed file to its format and the command that decompresses it.
var decompressors = map[string]struct{ format, command string }{
	"\x1f\x8b":         {"gzip", "gzip -dc %s > FILE"},
	"\x28\xb5\x2f\xfd": {"zstd", "zstd -dc %s > FILE"},
	"\xfd7zXZ\x00":     {"xz", "xz -dc %s > FILE"},
	"BZh":              {"bzip2", "bzip2 -dc %s > FILE"},
	"PK\x03\x04":       {"zip", "unzip %s"},
}

// CheckUncompressed returns an error if head, the start of the file at path, has the magic number of a compression
// format. The decompression command is in the message rather than the hint, so that it also appears in warnings.
func CheckUncompressed(path string, head []byte) error {
	for magic, d := range decompressors {
		if bytes.HasPrefix(head, []byte(magic)) {
			command := fmt.Sprintf(d.command, words.ShellQuote(path))
			return hints.Wrap("repeat the command with the decompressed file",
				fmt.Errorf("%s is %w with %s: decompress it first (%s)", path, errCompressed, d.format, command))
		}
	}
	return nil
}
