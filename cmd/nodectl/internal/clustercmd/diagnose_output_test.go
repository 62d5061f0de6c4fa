package clustercmd

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"unicode"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
)

// Text from other machines cannot move the cursor or reverse a line, neither in a table nor in
// JSON. JSON keeps the whole text.
func TestOutputDrawsNothing(t *testing.T) {
	const text = "a\x1b[2J\x07\u009b31m\x7f\u202etxt\u2066\u2028b é"
	for _, format := range []string{"text", "json"} {
		var out bytes.Buffer
		a := &cli.App{Output: format}
		a.Out = &out
		finding := devicecmd.Finding{Check: "check", Verdict: devicecmd.VerdictWarning, What: text, Fix: text}
		if err := printCauses(a, []Cause{{Finding: finding, Node: text}}); err != nil {
			t.Fatal(err)
		}
		drawn := func(r rune) bool { return r != '\n' && !unicode.IsGraphic(r) }
		if at := strings.IndexFunc(out.String(), drawn); at >= 0 || !strings.Contains(out.String(), "é") {
			t.Errorf("%s: %q", format, out.String())
		}
		var read []Cause
		if format == "json" && (json.Unmarshal(out.Bytes(), &read) != nil || read[0].What != text) {
			t.Errorf("%q", out.String())
		}
	}
}
