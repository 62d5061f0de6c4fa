package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// PrintResult prints a command's result on stdout. With --output json it encodes data, and otherwise it prints the
// table that render writes.
func (a *App) PrintResult(data any, render func(w io.Writer)) error {
	if a.Output == "json" {
		return writeJSON(a.Out, data, "  ")
	}
	return a.PrintTable(a.Out, render)
}

// PrintID is like [App.PrintResult] for a command whose result is one ID. The ID stands alone, so that a script can
// capture it.
func (a *App) PrintID(data any, id string) error {
	return a.PrintResult(data, func(w io.Writer) { Row(w, id) })
}

// PrintResultLine prints one of a stream of results on a single line: data with --output json, and text otherwise.
func (a *App) PrintResultLine(data any, text string) error {
	if a.Output == "json" {
		return writeJSON(a.Out, data, singleLine)
	}
	_, err := fmt.Fprintln(a.Out, api.OneLine(text))
	return err
}

// singleLine is the indent with which writeJSON writes a document on one line.
const singleLine = ""

// writeJSON writes data as one JSON document, followed by a newline.
func writeJSON(w io.Writer, data any, indent string) error {
	var content bytes.Buffer
	encoder := json.NewEncoder(&content)
	encoder.SetIndent("", indent)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(data); err != nil {
		return err
	}
	_, err := w.Write(escapeNonGraphic(content.Bytes()))
	return err
}

// escapeNonGraphic replaces the non-graphic characters in encoded JSON, other than newlines, with \u escapes. JSON
// allows some characters in strings that a terminal would interpret as control codes.
func escapeNonGraphic(content []byte) []byte {
	var escaped []byte
	for _, r := range string(content) {
		if r == '\n' || unicode.IsGraphic(r) {
			escaped = utf8.AppendRune(escaped, r)
			continue
		}
		for _, unit := range utf16.Encode([]rune{r}) {
			escaped = fmt.Appendf(escaped, `\u%04x`, unit)
		}
	}
	return escaped
}

// FormatFloat formats a measurement with enough decimal places for three significant digits, but at most two places.
func FormatFloat(x float64) string {
	digits := 0
	if x > 0 {
		digits = max(0, 2-int(math.Floor(math.Log10(x))))
	}
	return strconv.FormatFloat(x, 'f', min(digits, 2), 64)
}

// Infof prints a message on stderr, as one line without control characters.
func (a *App) Infof(format string, args ...any) {
	message := usage.ResolveManualPaths(api.OneLine(fmt.Sprintf(format, args...)))
	a.recordAnnounced(message)
	fmt.Fprintln(a.Err, message)
}

// YesNo formats b as "yes" or "no".
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// DataKeyHint is the hint for content that is too long to be encrypted in one request.
const DataKeyHint = "encrypt large data locally with a random data key, and use the cluster to encrypt only that key"

// FormatNodeState joins a node's state and the description of what the node is missing. It does not repeat the state if
// the description already starts with it.
func FormatNodeState(state, missing string) string {
	switch {
	case missing == "":
		return state
	case strings.HasPrefix(missing, state):
		return missing
	}
	return state + ": " + missing
}

// UnknownObjectsMessage describes objects in a device that its node cannot classify until it has the cluster's state.
func UnknownObjectsMessage(count int) string {
	return words.Count(count, "object", "objects") +
		" in the device cannot be identified until the node has received the cluster's state"
}

// OnlyCopyWarning returns a warning about the first quarantined object that a node created. Such an object may be the
// only copy of a key. It returns "" if there is none.
func OnlyCopyWarning(node string, quarantined []api.AsideObject) string {
	for _, o := range quarantined {
		if o.Incarnation > 0 {
			return fmt.Sprintf("a quarantined object such as %.64q may be the only copy of a key that was "+
				"created after the restored backup, or that the log has lost; "+
				"to keep it, run nodectl device quarantine adopt %d --node %s", o.Label, o.Slot, node)
		}
	}
	return ""
}

// ParseVerbs parses the verbs of a client's permissions, such as "sign". The name "all" on its own means every verb.
func ParseVerbs(names []string) ([]api.Verb, error) {
	if len(names) == 1 && names[0] == "all" {
		return api.Verbs(), nil
	}
	var verbs []api.Verb
	for _, name := range names {
		if !slices.Contains(api.Verbs(), api.Verb(name)) {
			return nil, usage.Errorf("unknown verb %.40q: must be one of %s", name, describe.JoinVerbs(api.Verbs()))
		}
		verbs = append(verbs, api.Verb(name))
	}
	return verbs, nil
}
