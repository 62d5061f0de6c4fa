package drivers

import (
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// publicParameters lists the parameters whose values are names or paths, and are safe to print.
var publicParameters = []string{
	"memory", "enrolment", "serial", "token", "manufacturer", "model", "object", "id", "slot-id", "type",
	"library-manufacturer", "library-description", "library-version", "slot-manufacturer", "slot-description",
	"module-name", "module-path", "environment", "initialised",
}

// numericParameters lists the parameters whose values are printed if they consist of digits.
var numericParameters = []string{"slots", "max-command", "max-answer"}

// sourceParameters lists the parameters whose value is a secret's source.
var sourceParameters = []string{"seal-source", "pin-source", "so-pin-source"}

// sourcePattern matches a source parameter anywhere in a URI. Its group matches only if the value
// starts like a valid source.
var sourcePattern = regexp.MustCompile(`(?:so-pin|pin|seal)-source=(file:|credential:|fd:|prompt)?`)

// indexMisplacedSecret returns the index of a probable secret in uri, or -1 if there is none. It looks
// for a source parameter that follows the wrong separator and whose value is not a source, as in
// "soft:/device;pin-source=123456".
func indexMisplacedSecret(uri string) int {
	for _, at := range sourcePattern.FindAllStringSubmatchIndex(uri, -1) {
		_, query, inQuery := strings.Cut(uri[:at[0]], "?")
		separated, isSource := inQuery && (query == "" || strings.HasSuffix(query, "&")), at[2] >= 0
		if !separated && !isSource {
			return at[1]
		}
	}
	return -1
}

// Redact returns uri in a form that is safe to print. It replaces every value that could be a secret,
// even one that was typed in the wrong place. That includes the text after "file:" if neither that
// file nor the first directory in its path exists.
func Redact(uri string) string {
	if at := indexMisplacedSecret(uri); at >= 0 {
		uri = uri[:at] + secret.Redacted
	}

	var out strings.Builder
	for i := 0; i < len(uri); {
		end := strings.IndexAny(uri[i:], "?&;")
		if end < 0 {
			end = len(uri) - i
		}
		part := uri[i : i+end]
		// In the first part, the text after the colon may be an attribute too.
		prefix := ""
		if i == 0 {
			if colon := strings.Index(part, ":"); colon >= 0 {
				prefix, part = part[:colon+1], part[colon+1:]
			}
		}
		out.WriteString(prefix)
		isPath := i == 0 && (prefix == "" || devicekind.OfURI(prefix).Software)
		out.WriteString(redactPart(part, isPath))
		if i += end; i < len(uri) {
			out.WriteByte(uri[i])
			i++
		}
	}
	return out.String()
}

// redactPart redacts the text between two separators of a URI. isPath is true if the text is in
// the position of a file path.
func redactPart(part string, isPath bool) string {
	if before, _, found := strings.Cut(part, "pin-value="); found {
		return before + "pin-value=" + secret.Redacted
	}
	name, value, found := strings.Cut(part, "=")
	switch {
	case !found && (isPath || slices.Contains(publicParameters, name)), part == "":
		return part
	case found && isPath && strings.ContainsAny(name, "/."): // a path with = in it
		return part
	case found && slices.Contains(publicParameters, name):
		return part
	case found && slices.Contains(sourceParameters, name):
		return name + "=" + redactSource(value)
	case found && slices.Contains(numericParameters, name) && strings.Trim(value, "0123456789") == "":
		return part
	case found && name == "chains" && value == "yes":
		return part
	case found && name == "timeout" && isDuration(value):
		return part
	case found:
		return secret.RedactName(name) + "=" + secret.Redacted
	}
	return secret.Redacted
}

func redactSource(escaped string) string {
	source, err := url.PathUnescape(escaped)
	if err != nil {
		return secret.Redacted
	}
	if redacted := secret.RedactSource(source); redacted != source {
		return redacted
	}
	return escaped
}

// isDuration reports whether value is a duration with a unit.
func isDuration(value string) bool {
	_, err := time.ParseDuration(value)
	return err == nil && strings.Trim(value, "0123456789") != ""
}
