package settings

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// explainYAMLError replaces an error from the YAML parser, which often blames the wrong line and suggests no fix.
// It reports the first line that has invalid UTF-8, is indented with tabs, or has a value that starts with a YAML
// indicator, as [::1]:7400 does. If there is no such line, it returns the text of err with possible secrets redacted.
func explainYAMLError(content []byte, err error) error {
	number := 0
	for line := range strings.Lines(string(textfile.Plain(bytes.Clone(content)))) {
		number++
		if !utf8.ValidString(line) {
			return cli.WithHint("save the file in UTF-8", fmt.Errorf("line %d: invalid UTF-8", number))
		}
		if strings.HasPrefix(strings.TrimLeft(line, " "), "\t") {
			return cli.WithHint("replace the tabs with spaces",
				fmt.Errorf("line %d: YAML does not allow tabs for indentation", number))
		}
		name, value, found := strings.Cut(line, ":")
		value = strings.TrimSpace(value)
		if !found || value == "" || strings.HasPrefix(strings.TrimSpace(name), "#") {
			continue // the line sets no value, or is a comment
		}
		isUnclosedList := value[0] == '[' && !strings.HasSuffix(value, "]")
		if strings.ContainsAny(value[:1], "%@`&*!|>") || isUnclosedList {
			return cli.WithHint(
				fmt.Sprintf("put the value in quotes: %s: \"VALUE\"", secret.RedactName(strings.TrimSpace(name))),
				fmt.Errorf("line %d: the value begins with %q, which is a special character in YAML",
					number, value[:1]))
		}
	}
	return errors.New(quotedInput.ReplaceAllStringFunc(err.Error(), func(quoted string) string {
		if name := strings.Trim(quoted, `"`); secret.RedactName(name) == name {
			return quoted // a field name or a single character is safe to show
		}
		return secret.Redacted
	}))
}

// quotedInput matches the input that the parser quotes in its errors. The user may have passed a secret by mistake.
var quotedInput = regexp.MustCompile("(?s)`.*`|\".*\"|'[^']*'")
