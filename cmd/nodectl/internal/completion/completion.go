// Package completion completes nodectl's arguments and flags in a shell.
package completion

import (
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// completer returns the words that may stand at the cursor.
type completer func(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective)

// Register adds shell completion of arguments and flags to every command below c. The words of
// a command's usage and the names of its flags select the completers. Names of nodes and
// operators come from the cluster file. Other names come from the cluster, if it answers within
// timeout and the caller's key opens without a question.
func Register(a *cli.App, c *cobra.Command) {
	register(a, c, flagCompleters(), argumentCompleters())
}

// register runs for every command at each start of nodectl, so it must be quick.
func register(a *cli.App, c *cobra.Command, flags, arguments map[string]completer) {
	for _, verb := range c.Commands() {
		register(a, verb, flags, arguments)
	}
	for name, complete := range flags {
		if c.Flags().Lookup(name) != nil || c.PersistentFlags().Lookup(name) != nil {
			c.RegisterFlagCompletionFunc(name, cobraFunc(a, complete))
		}
	}
	if c.HasSubCommands() || c.ValidArgsFunction != nil {
		return
	}
	first, repeatable := firstArgument(c.Use)
	complete, known := arguments[c.Parent().Name()+" "+c.Name()]
	if !known {
		complete, known = arguments[c.Parent().Name()+" "+first]
	}
	if !known || c.Name() == "create" { // a new name cannot be completed
		complete = fixed()
	}
	c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 && !repeatable {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return cobraFunc(a, complete)(c, args, prefix)
	}
}

// firstArgument returns the first argument in a usage, and whether it may be repeated. It
// returns "" where a flag or a choice stands there.
func firstArgument(use string) (word string, repeatable bool) {
	words := strings.Fields(use)
	if len(words) < 2 || strings.HasPrefix(words[1], "-") || strings.HasPrefix(words[1], "(") {
		return "", false
	}
	word, repeatable = strings.CutSuffix(words[1], "...")
	return strings.TrimSuffix(word, "@VERSION"), repeatable
}

// argumentCompleters are found by the noun and the verb, or by the noun and the first argument
// in the verb's usage.
func argumentCompleters() map[string]completer {
	return map[string]completer{
		"key NAME":                  keysOrVersions,
		"rule NAME":                 keyNames,
		"key attest":                keysOrVersions,
		"key rotate":                keyNames,
		"key set":                   keyNames,
		"key labels":                keyNames,
		"key destroy-except":        destroyingVersions,
		"cluster NODE":              nodeNames,
		"client NAME|FINGERPRINT":   clientNames,
		"client CLIENT":             clientNames,
		"operator NAME|FINGERPRINT": operatorNames,
		"operator FILE.pub":         publicFiles,
		"ceremony ID":               ceremonyIDs,
		"nodectl approve":           approvalIDs,
		"plan ID|FILE":              planIDs,
		"token FINGERPRINT":         tokenFingerprints,
	}
}

func flagCompleters() map[string]completer {
	sources := func(*cli.App, string) ([]string, cobra.ShellCompDirective) {
		return []string{"file:", "credential:", "fd:", "prompt"},
			cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace
	}
	verbs := fixed(append([]string{"all"}, strings.Split(describe.JoinVerbs(api.Verbs()), ",")...)...)
	return map[string]completer{
		"node": nodeNames, "at": nodeNames, "holder": nodeNames, "via": nodeNames, "replaces": nodeNames,
		"type": fixed(keycmd.TypeNames()...), "hash": fixed(api.SHA256, api.SHA384, api.SHA512, api.SHA1, api.MD5),
		"add-verbs": verbs, "remove-verbs": verbs, "deletion": keysOrVersions,
		"client": clientFingerprints, "add-client": clientFingerprints, "remove-client": clientFingerprints,
		"label": labels,
		"role":  fixed(string(api.User), string(api.Auditor)), "verbs": verbs, "usage": verbs,
		"source": sources, "new-source": sources, "present": sources, "new": sources, "seal-source": sources,
		"passphrase": fixed("prompt"), "operator": publicFiles, "public": publicFiles, "peer": publicFiles,
		"output": fixed("text", "wide", "json"), "log-level": fixed("debug", "info", "warn", "error"),
		"log-format": fixed("text", "json"),
	}
}

// cobraFunc makes a function for cobra from a completer. The function prints no messages and
// asks no questions.
func cobraFunc(
	a *cli.App, complete completer,
) func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	return func(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
		quiet := *a
		quiet.Err, quiet.NoPrompt = io.Discard, true
		all, directive := complete(&quiet, prefix)
		var matches []string
		for _, text := range all {
			if strings.HasPrefix(text, prefix) {
				name, description, _ := strings.Cut(text, "\t")
				matches = append(matches, strings.TrimSpace(api.OneLine(name)+"\t"+api.OneLine(description)))
			}
		}
		return matches, directive
	}
}

func fixed(words ...string) completer {
	return func(*cli.App, string) ([]string, cobra.ShellCompDirective) {
		return words, cobra.ShellCompDirectiveNoFileComp
	}
}
