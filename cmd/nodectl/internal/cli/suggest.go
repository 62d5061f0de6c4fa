package cli

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// maxEditDistance is how many letters a word may differ from the one that is suggested for it.
const maxEditDistance = 2

// synonyms are the verbs of other programs, and what they are called here.
var synonyms = map[string][]string{
	"ls": {"list"}, "rm": {"delete", "remove"}, "delete": {"remove"}, "remove": {"delete"}, "get": {"show", "info"},
	"info": {"show", "status"}, "new": {"create", "add"}, "create": {"new", "add"}, "add": {"create"}, "generate": {"create", "new"},
}

// guessedCommands are commands that people guess, and those that do the job.
var guessedCommands = map[string]string{
	"nodectl unseal":           "nodectl seal enter",
	"nodectl operator unseal":  "nodectl seal enter",
	"nodectl node add":         "nodectl cluster change --add",
	"nodectl node remove":      "nodectl cluster change --remove",
	"nodectl device provision": "nodectl device replace",
}

// checkHelpTopic returns the error for a word that is no command in a call for help, or nil. Help for
// the noun before it was shown.
func checkHelpTopic(c *cobra.Command) error {
	words := c.Flags().Args()
	if c.Name() == "help" {
		c, words, _ = c.Root().Find(words)
	} else if asked, _ := c.Flags().GetBool("help"); !asked {
		return nil
	}
	if c == nil || !c.HasAvailableSubCommands() || len(words) == 0 {
		return nil
	}
	return unknownVerbError(c, words[0])
}

// unknownVerbError is the error for a word after a noun, or after the root, that is no command there.
func unknownVerbError(noun *cobra.Command, word string) error {
	names, path := verbNames(noun), noun.CommandPath()
	var suggestions []string
	for _, name := range names {
		if slices.Contains(synonyms[word], name) {
			suggestions = append(suggestions, path+" "+name)
		}
	}
	if command := guessedCommands[path+" "+word]; command != "" {
		suggestions = []string{command}
	}
	if len(suggestions) == 0 {
		for _, name := range similarNames(word, names) {
			suggestions = append(suggestions, path+" "+name)
		}
	}
	if len(suggestions) == 0 {
		suggestions = findCommands(noun.Root(), func(name string) bool { return name == word })
	}
	if len(suggestions) == 0 {
		suggestions = findCommands(noun.Root(), func(name string) bool { return len(similarNames(word, []string{name})) > 0 })
	}
	err := UsageErrorf("unknown command %.40q: one of %s", secret.RedactName(word), strings.Join(names, ", "))
	if len(suggestions) == 0 {
		return err
	}
	return WithHint("did you mean "+strings.Join(suggestions, " or ")+"? See "+path+" --help", err)
}

func verbNames(noun *cobra.Command) []string {
	var names []string
	for _, verb := range noun.Commands() {
		if verb.IsAvailableCommand() {
			names = append(names, verb.Name())
		}
	}
	return names
}

// findCommands returns the commands below c with a name that fits.
func findCommands(c *cobra.Command, match func(name string) bool) []string {
	var all []string
	for _, verb := range c.Commands() {
		if verb.IsAvailableCommand() && match(verb.Name()) {
			all = append(all, verb.CommandPath())
		}
		all = append(all, findCommands(verb, match)...)
	}
	return all
}

// flagUsageError is the error for a flag that cannot be parsed. Behind a noun or the root it is often
// the flag of a mistyped verb.
func flagUsageError(c *cobra.Command, err error) error {
	if words := c.Flags().Args(); c.HasSubCommands() && len(words) > 0 {
		return unknownVerbError(c, words[0])
	}
	usageErr := &UsageError{Cause: redactFlagError(err), command: c.CommandPath()}
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return usageErr
	}
	var names []string
	add := func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	}
	c.LocalFlags().VisitAll(add)
	c.InheritedFlags().VisitAll(add)
	word := unknown.GetSpecifiedName()
	suggestions := similarNames(word, names)
	if word == "json" {
		suggestions = []string{"output json"}
	}
	if len(suggestions) == 0 { // --input for --in
		suggestions = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(word, name) })
	}
	if len(suggestions) == 0 {
		return usageErr
	}
	return WithHint("did you mean --"+strings.Join(suggestions, " or --")+"? See "+c.CommandPath()+" --help", usageErr)
}

// redactFlagError returns an error of the flag parser without an argument that may be a secret: PEM begins
// with dashes, and a passphrase may.
func redactFlagError(err error) error {
	var unknown *pflag.NotExistError
	switch {
	case errors.As(err, new(*pflag.InvalidSyntaxError)):
		return errors.New("bad flag syntax: " + secret.Redacted + ": give the path of a file, not its content")
	case !errors.As(err, &unknown):
	case len(unknown.GetSpecifiedShortnames()) > 1:
		return errors.New("unknown shorthand flag in -" + secret.Redacted + ": the name of a flag has two dashes before it")
	case secret.RedactName(unknown.GetSpecifiedName()) == secret.Redacted:
		return errors.New("unknown flag: --" + secret.Redacted)
	}
	return err
}

// similarNames returns the names that somebody may have meant who typed word, as cobra finds commands.
func similarNames(word string, names []string) []string {
	parent := &cobra.Command{SuggestionsMinimumDistance: min(maxEditDistance, len(word)-1)}
	for _, name := range names {
		parent.AddCommand(&cobra.Command{Use: name, Run: func(*cobra.Command, []string) {}})
	}
	found := parent.SuggestionsFor(word)
	slices.Sort(found)
	return slices.Compact(found)
}
