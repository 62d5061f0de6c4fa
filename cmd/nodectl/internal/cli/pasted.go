package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// pastedCharacters lists the characters that mail, chat and word processors put into a command. The first group of
// each pattern matches the character. Dashes and quotes match only where a shell command would have their ASCII forms,
// because they are normal within names and text.
var pastedCharacters = []struct {
	pattern      *regexp.Regexp
	name, remedy string
}{
	{regexp.MustCompile(`(\r)$`), "a carriage return", "convert the Windows line endings (CRLF) to LF"},
	{regexp.MustCompile(`([\x{A0}\x{2007}\x{202F}])`), "a no-break space", "replace it with an ordinary space"},
	{regexp.MustCompile(`([\x{AD}\x{200B}\x{2060}\x{FEFF}])`), "an invisible character", "type that argument again"},
	{regexp.MustCompile(`^-?([\x{2010}-\x{2015}\x{2212}])`), "a typographic dash", "begin a flag with two hyphens"},
	{regexp.MustCompile(`^--[a-z-]*([\x{2010}-\x{2015}])`), "a typographic dash", "replace it with a hyphen (-)"},
	{regexp.MustCompile(`(?:^|=)([\x{2018}-\x{201F}])`), "a curly quote", "use straight quotes"},
}

// withPasteHint adds a hint to err if err may be caused by a character in args that was altered by pasting. Such a
// character is hard to see, and the error often redacts the argument. The hint identifies the argument only by its
// position, because it may be a secret. Only a command that has failed is examined, so no valid value is rejected.
func (a *App) withPasteHint(err error, args []string) error {
	if !mayConcernArguments(err) {
		return err
	}
	for i, arg := range args {
		if strings.Contains(arg, " ") && !strings.HasSuffix(arg, "\r") {
			continue // properly quoted text, such as a reason, in which any character may be intended
		}
		for _, character := range pastedCharacters {
			match := character.pattern.FindStringSubmatch(arg)
			if match == nil {
				continue
			}
			hint := fmt.Sprintf("argument %d contains %s (%U), perhaps from pasting: %s",
				i+1, character.name, []rune(match[1])[0], character.remedy)
			if other := a.HintFor(err); other != "" {
				hint += ". If that is not the cause: " + other
			}
			return WithHint(hint, err)
		}
	}
	return err
}

// mayConcernArguments reports whether err is about invalid input, or about a file or name that does not exist.
func mayConcernArguments(err error) bool {
	if apiErr, ok := errors.AsType[*api.Error](err); ok {
		return apiErr.Code == api.CodeBadRequest || apiErr.Code == api.CodeNotFound
	}
	return errors.As(err, new(*usage.Error)) || errors.Is(err, fs.ErrNotExist)
}
