package cli

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Commands have the form "nodectl NOUN VERB", so in this file a noun is a command group and a verb is a subcommand.

// maxEditDistance is the largest Levenshtein distance at which a word counts as a misspelling of a name.
const maxEditDistance = 2

// synonyms maps verbs that are common in other programs to their equivalents in nodectl.
var synonyms = map[string][]string{
	"ls": {"list"}, "rm": {"delete", "remove"}, "delete": {"remove"}, "remove": {"delete"}, "get": {"show", "info"},
	"info": {"show", "status"}, "new": {"create", "add"}, "create": {"new", "add"}, "add": {"create"},
	"generate": {"create", "new"},
}

// guessedCommands maps commands that users tend to guess to the commands that they need.
var guessedCommands = map[string]string{
	"nodectl unseal":           "nodectl seal enter",
	"nodectl operator unseal":  "nodectl seal enter",
	"nodectl node add":         "nodectl cluster change --add",
	"nodectl node remove":      "nodectl cluster change --remove",
	"nodectl device provision": "nodectl device replace",
}

// guessedTopics maps subjects that have no command of their own to the hint that leads to them.
var guessedTopics = map[string]string{
	"nodectl ca": "a CA is a key with a certificate: see nodectl key certificate --help and docs/tasks/root-ca.md",
	"nodectl ssh": "ssh, git and ssh-keygen use keys through the agent: see nodectl agent --help and " +
		"docs/integration/agent.md",
}

// checkHelpTopic returns an error if the user requested help for an unknown command. In that case cobra shows the help
// of the parent command, and reports no error itself.
func checkHelpTopic(c *cobra.Command) error {
	words := c.Flags().Args()
	if c.Name() == "help" {
		c, words, _ = c.Root().Find(words) // the last known command of the topic, and the words after it
	} else if hasHelpFlag, _ := c.Flags().GetBool("help"); !hasHelpFlag {
		return nil
	}
	if c == nil || !c.HasAvailableSubCommands() || len(words) == 0 {
		return nil
	}
	return unknownVerbError(c, words[0])
}

// unknownVerbError returns the usage error for a word that is not a subcommand of noun, which may be the root. Its hint
// suggests the first of these that exists: an entry of guessedTopics or guessedCommands, synonyms, similar names under
// noun, the same name anywhere in the command tree, or similar names anywhere.
func unknownVerbError(noun *cobra.Command, word string) error {
	names, path := verbNames(noun), noun.CommandPath()
	err := usage.Errorf("unknown command %.40q: must be one of %s", secret.RedactName(word), strings.Join(names, ", "))
	if hint := guessedTopics[path+" "+word]; hint != "" {
		return WithHint(hint, err)
	}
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
		isSimilar := func(name string) bool { return len(similarNames(word, []string{name})) > 0 }
		suggestions = findCommands(noun.Root(), isSimilar)
	}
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

// findCommands returns the full paths of the available commands below c whose names satisfy match.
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

// flagUsageError converts an error of the flag parser to a usage error, and suggests alternatives to an unknown flag.
// If c is a group with a positional argument, it reports that argument instead, as it is probably a mistyped verb.
func flagUsageError(c *cobra.Command, err error) error {
	if words := c.Flags().Args(); c.HasSubCommands() && len(words) > 0 {
		return unknownVerbError(c, words[0])
	}
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok && errors.Is(err, errEmptyValue) {
		return EmptyFlagError(invalid.GetFlag().Name)
	}
	usageErr := &usage.Error{Cause: redactFlagError(err), Command: c.CommandPath()}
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
	if word == "json" { // other programs have --json
		suggestions = []string{"output json"}
	}
	if len(suggestions) == 0 { // try the flags that are a prefix of word, such as --in for --input
		suggestions = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(word, name) })
	}
	if len(suggestions) == 0 {
		return usageErr
	}
	return WithHint("did you mean --"+strings.Join(suggestions, " or --")+"? See "+c.CommandPath()+" --help", usageErr)
}

// redactFlagError removes an argument that may be a secret from an error of the flag parser. The parser can mistake a
// secret for a flag, because PEM starts with dashes, and so can a passphrase.
func redactFlagError(err error) error {
	var unknown *pflag.NotExistError
	switch {
	case errors.As(err, new(*pflag.InvalidSyntaxError)):
		return errors.New("bad flag syntax: " + secret.Redacted + ": pass the path of a file, not its content")
	case !errors.As(err, &unknown):
		return err
	case len(unknown.GetSpecifiedShortnames()) > 1:
		return errors.New("unknown shorthand flag in -" + secret.Redacted + ": long flags must start with two dashes")
	case secret.RedactName(unknown.GetSpecifiedName()) == secret.Redacted:
		return errors.New("unknown flag: --" + secret.Redacted)
	}
	return err
}

// similarNames returns, in sorted order, the names that resemble word or start with it. It builds temporary commands in
// order to reuse cobra's suggestion algorithm.
func similarNames(word string, names []string) []string {
	parent := &cobra.Command{SuggestionsMinimumDistance: min(maxEditDistance, len(word)-1)}
	for _, name := range names {
		parent.AddCommand(&cobra.Command{Use: name, Run: func(*cobra.Command, []string) {}})
	}
	found := parent.SuggestionsFor(word)
	slices.Sort(found)
	return slices.Compact(found)
}
