package cli

import (
	"strings"
	"testing"
)

func TestWrappedCommentRemainsAComment(t *testing.T) {
	for line := range strings.Lines(wrapExample("  nodectl status  # " + strings.Repeat("word ", HelpWidth/2))) {
		if strings.Contains(line, "word") && !strings.HasPrefix(line, "  # ") {
			t.Errorf("%q is not a comment", line)
		}
	}
}
