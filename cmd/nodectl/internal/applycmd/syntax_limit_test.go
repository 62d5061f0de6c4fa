package applycmd

import (
	"strings"
	"testing"
)

func TestTooManyValuesAreRefusedBeforeParsing(t *testing.T) {
	for name, text := range map[string]string{
		"JSON":        `{"keys":[` + strings.Repeat("{},", MaxSeparators/2) + "{}]}",
		"flow style":  "keys: [" + strings.Repeat("a,", MaxSeparators) + "a]",
		"block style": "keys:\n" + strings.Repeat("-\n", MaxSeparators),
	} {
		if _, err := parseTree([]byte(text)); err == nil || !strings.Contains(err.Error(), "split it into several") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
