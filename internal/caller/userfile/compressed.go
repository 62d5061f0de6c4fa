package userfile

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

var errCompressed = errors.New("compressed")

// decompressors maps the first bytes of a compressed file to its format and the command that decompresses it.
var decompressors = map[string]struct{ format, command string }{
	"\x1f\x8b":         {"gzip", "gzip -dc"},
	"\x28\xb5\x2f\xfd": {"zstd", "zstd -dc"},
	"\xfd7zXZ\x00":     {"xz", "xz -dc"},
	"BZh":              {"bzip2", "bzip2 -dc"},
	"PK\x03\x04":       {"zip", "unzip -p"},
}

// CheckUncompressed returns an error if head, the start of the file at path, is that of a compressed file. The
// remedy is part of the message, so that it also appears in warnings.
func CheckUncompressed(path string, head []byte) error {
	for magic, d := range decompressors {
		if bytes.HasPrefix(head, []byte(magic)) {
			return fmt.Errorf("%s is %w with %s: decompress it first (%s %s > FILE)",
				path, errCompressed, d.format, d.command, words.ShellQuote(path))
		}
	}
	return nil
}
