package helpcmd

import (
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// A completer returns the candidates for the word at the cursor, each optionally followed by a tab and a description.
// It may ignore prefix, because cobraFunc filters the candidates.
type completer func(a *cli.App, prefix string) ([]string, cobra.ShellCompDirective)

// RegisterCompletion adds completion to c and all its descendants. It selects completers by flag name and by the
// placeholders in a command's usage line. Node and operator names come from the cluster file. Other names are fetched
// from the cluster, provided that it responds within the timeout and the caller's key can be loaded without a prompt.
func RegisterCompletion(a *cli.App, c *cobra.Command) {
	register(a, c, flagCompleters(), argumentCompleters())
}

// register installs the completers on c and its descendants. It runs each time nodectl starts, so it must be fast.
func register(a *cli.App, c *cobra.Command, flags, arguments map[string]completer) {
	for _, subcommand := range c.Commands() {
		register(a, subcommand, flags, arguments)
	}
	for name, complete := range flags {
		if c.Flags().Lookup(name) != nil || c.PersistentFlags().Lookup(name) != nil {
			c.RegisterFlagCompletionFunc(name, cobraFunc(a, complete))
		}
	}
	if c.HasSubCommands() || c.ValidArgsFunction != nil {
		return
	}
	placeholder, repeatable := firstArgument(c.Use)
	complete, known := arguments[c.Parent().Name()+" "+c.Name()]
	if !known {
		complete, known = arguments[c.Parent().Name()+" "+placeholder]
	}
	if !known || c.Name() == "create" { // a new name cannot be completed
		complete = fixed() // offer nothing, not even file names
	}
	c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 && !repeatable {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return cobraFunc(a, complete)(c, args, prefix)
	}
}

// firstArgument returns the placeholder of the first argument in a usage line, and whether the argument may be
// repeated. It returns "" if the command name is followed by nothing, a flag or a parenthesised choice.
func firstArgument(use string) (word string, repeatable bool) {
	words := strings.Fields(use)
	if len(words) < 2 || strings.HasPrefix(words[1], "-") || strings.HasPrefix(words[1], "(") {
		return "", false
	}
	word, repeatable = strings.CutSuffix(words[1], "...")
	return strings.TrimSuffix(word, "@VERSION"), repeatable
}

// argumentCompleters returns the completers for positional arguments. A map key such as "key rotate" selects one
// subcommand. A map key such as "key NAME" selects the remaining subcommands of "key" whose first argument is NAME.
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
		"operator FILE.pub":         publicKeyFiles,
		"ceremony ID|FILE":          approvalIDs,
		"nodectl approve":           approvalIDs,
		"token FINGERPRINT":         tokenFingerprints,
	}
}

// flagCompleters returns the completers for flag values, by flag name.
func flagCompleters() map[string]completer {
	// sources completes the flags that specify where a secret, such as a PIN, is read from.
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
		"passphrase": fixed("prompt"), "operator": publicKeyFiles, "public": publicKeyFiles, "peer": publicKeyFiles,
		"output": fixed("text", "wide", "json"), "log-level": fixed("debug", "info", "warn", "error"),
		"log-format": fixed("text", "json"),
	}
}

// cobraFunc adapts a completer for cobra. The returned function suppresses messages and prompts, filters the
// candidates by prefix, and sanitises them, since they may come from a node.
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

// fixed returns a completer that always offers the same words.
func fixed(words ...string) completer {
	return func(*cli.App, string) ([]string, cobra.ShellCompDirective) {
		return words, cobra.ShellCompDirectiveNoFileComp
	}
}
