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

// explainYAMLError names the line that is most likely the cause of a YAML error, if the value on it means
// something else in YAML, like an IPv6 address, or if it is indented with tabs. The parser often names
// another line, and never the way out.
func explainYAMLError(content []byte, err error) error {
	number := 0
	for line := range strings.Lines(string(textfile.Plain(bytes.Clone(content)))) {
		number++
		if !utf8.ValidString(line) {
			return cli.WithHint("save the file in UTF-8", fmt.Errorf("line %d: it is not UTF-8", number))
		}
		if strings.HasPrefix(strings.TrimLeft(line, " "), "\t") {
			return cli.WithHint("write blanks in place of the tabs", fmt.Errorf("line %d: YAML takes no tabs there", number))
		}
		name, value, found := strings.Cut(line, ":")
		value = strings.TrimSpace(value)
		switch {
		case !found || value == "" || strings.HasPrefix(strings.TrimSpace(name), "#"):
		case strings.ContainsAny(value[:1], "%@`&*!|>"), value[0] == '[' && !strings.HasSuffix(value, "]"):
			return cli.WithHint(fmt.Sprintf("put it in quotes: %s: \"VALUE\"", secret.RedactName(strings.TrimSpace(name))),
				fmt.Errorf("line %d: the value begins with %q, which means something else in YAML", number, value[:1]))
		}
	}
	return errors.New(quotedInput.ReplaceAllStringFunc(err.Error(), func(quoted string) string {
		if name := strings.Trim(quoted, `"`); secret.RedactName(name) == name { // a field, or a single character
			return quoted
		}
		return secret.Redacted
	}))
}

// quotedInput matches what the parser's errors repeat of the file, which may be a secret's file.
var quotedInput = regexp.MustCompile("(?s)`.*`|\".*\"|'[^']*'")
