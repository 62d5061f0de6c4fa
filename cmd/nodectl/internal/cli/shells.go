package cli

import (
	"fmt"

	"github.com/spf13/cobra"
)

// shellExamples maps each shell that cobra supports to a command that installs its completion script.
var shellExamples = map[string]string{
	"bash":       `nodectl completion bash > /etc/bash_completion.d/nodectl`,
	"zsh":        `nodectl completion zsh > "${fpath[1]}/_nodectl"`,
	"fish":       `nodectl completion fish > ~/.config/fish/completions/nodectl.fish`,
	"powershell": `nodectl completion powershell > nodectl.ps1`,
}

// addBuiltinCommands adds cobra's help and completion commands, and rewrites their help in the style of nodectl.
func addBuiltinCommands(root *cobra.Command) {
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	for _, c := range root.Commands() {
		switch c.Name() {
		case "help":
			c.Short, c.Long, c.Example = "show the help of a command", "", "  nodectl help key sign"
		case "completion":
			c.Short, c.Long = "print a script that completes commands in a shell", ""
			c.Example = "  " + shellExamples["bash"]
			c.Args = cobra.ArbitraryArgs
			c.RunE = func(c *cobra.Command, args []string) error {
				if len(args) > 0 {
					return unknownVerbError(c, args[0])
				}
				return c.Help()
			}
			for _, shell := range c.Commands() {
				shell.Short = fmt.Sprintf("print the completion script for %s", shell.Name())
				shell.Long = fmt.Sprintf(
					"Prints the completion script for %s. Save it where the shell looks for such\nscripts, and open a new shell.",
					shell.Name())
				shell.Example = "  " + shellExamples[shell.Name()]
			}
		}
	}
}
