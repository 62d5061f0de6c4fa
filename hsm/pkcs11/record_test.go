//go:build pkcs11

package pkcs11

import (
	"strings"
	"testing"
)

func TestParseRecordWithLongestLabel(t *testing.T) {
	header := make([]byte, recordHeaderSize)
	header[0], header[1] = recordVersionLabelled, 1
	label := strings.Repeat("x", 255)
	r, ok := parseRecord(append(header, "\xff"+label+"check"...))
	if !ok || r.label != label || string(r.check) != "check" {
		t.Errorf("got %+v, %t", r, ok)
	}
}
