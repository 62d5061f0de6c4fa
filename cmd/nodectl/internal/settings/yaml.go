package settings

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// UpdateYAML returns the content of a configuration file with the setting's current value. It appends a line, or
// replaces one that is exactly as [Config.YAML] writes it, and preserves all other text. It fails if the setting is
// written in another way, for example as a list or with a comment. An empty value removes the line.
func (s Setting) UpdateYAML(content []byte) ([]byte, error) {
	values, err := new(Config).Parse(content)
	if err != nil {
		return nil, err
	}
	oldLine, oldErr := yaml.Marshal(map[string]string{s.Name: values[s.Name]})
	newLine, newErr := yaml.Marshal(map[string]string{s.Name: s.Value()})
	if err := errors.Join(oldErr, newErr); err != nil {
		return nil, err
	}

	if s.Value() == "" {
		newLine = nil
	}

	text := "\n" + strings.TrimSuffix(string(content), "\n") + "\n" // every line is now between two newlines
	if values[s.Name] == "" {
		text += string(newLine)
	} else {
		text = strings.Replace(text, "\n"+string(oldLine), "\n"+string(newLine), 1)
	}
	updated := []byte(text[1:])

	values[s.Name] = s.Value()
	maps.DeleteFunc(values, func(_, value string) bool { return value == "" })
	if len(values) == 0 {
		return nil, nil // Parse rejects a file that has only comments
	}
	if result, err := new(Config).Parse(updated); err != nil || !maps.Equal(result, values) {
		return nil, fmt.Errorf("the file was edited by hand, and setting %s would require reformatting it", s.Name)
	}
	return updated, nil
}

// noBreakSpaceAtName matches a no-break space that indents a setting, or is next to the colon after its name.
var noBreakSpaceAtName = regexp.MustCompile(`(?m)^( *\x{A0}[ \x{A0}]*[\w-]+:|[ \w-]*\w( *\x{A0}[ \x{A0}]*:|:\x{A0}))`)

// checkSpacesAroundNames rejects a no-break space next to a setting's name. Text that was copied from a web page or a
// mail has such spaces, which look like ordinary ones, but which YAML treats as part of the name.
func checkSpacesAroundNames(text []byte) error {
	found := noBreakSpaceAtName.FindIndex(text)
	if found == nil {
		return nil
	}
	line := 1 + bytes.Count(text[:found[0]], []byte("\n"))
	return hints.Wrap("type the line again, with ordinary spaces",
		fmt.Errorf("line %d: there is a no-break space (U+00A0) next to the setting's name", line))
}

// explainYAMLError replaces an error from the YAML parser, which often blames the wrong line and suggests no fix.
// It reports the first line that has invalid UTF-8, is indented with tabs, or has a value that starts with a YAML
// indicator, as [::1]:7400 does. If there is no such line, it returns the text of err with possible secrets redacted.
func explainYAMLError(text []byte, err error) error {
	number := 0
	for line := range strings.Lines(string(text)) {
		number++
		if !utf8.ValidString(line) {
			return hints.Wrap("save the file in UTF-8", fmt.Errorf("line %d: invalid UTF-8", number))
		}
		if strings.HasPrefix(strings.TrimLeft(line, " "), "\t") {
			return hints.Wrap("replace the tabs with spaces",
				fmt.Errorf("line %d: YAML does not allow tabs for indentation", number))
		}
		name, value, found := strings.Cut(line, ":")
		value = strings.TrimSpace(value)
		if !found || value == "" || strings.HasPrefix(strings.TrimSpace(name), "#") {
			continue // the line sets no value, or is a comment
		}
		isUnclosedList := value[0] == '[' && !strings.HasSuffix(value, "]")
		if strings.ContainsAny(value[:1], "%@`&*!|>") || isUnclosedList {
			return hints.Wrap(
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
