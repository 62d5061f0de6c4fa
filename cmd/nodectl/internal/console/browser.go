package console

import (
	"fmt"
	"html"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// openBrowser opens an address that contains a secret. Every user can read the arguments of a
// process, so the browser gets a private file that leads there. remove deletes that file; it is
// never nil.
func openBrowser(a *cli.App, address string) (remove func(), err error) {
	dir, err := os.MkdirTemp("", "nodectl-console-")
	if err != nil {
		return func() {}, err
	}
	remove = func() { os.RemoveAll(dir) }
	path := filepath.Join(dir, "open.html")
	page := fmt.Sprintf(`<!doctype html><meta http-equiv="refresh" content="0;url=%s"><title>keycustodian</title><a href="%[1]s">Open the console</a>`,
		html.EscapeString(address))
	if err := cli.WritePrivate(path, []byte(page)); err != nil {
		return remove, err
	}
	return remove, startBrowser(a, browserCommands(a.Getenv("BROWSER"), path))
}

// startBrowser starts the first of the commands that can be started. If that fails later, the next ones follow.
func startBrowser(a *cli.App, commands [][]string) (err error) {
	for i, command := range commands {
		browser := exec.Command(command[0], command[1:]...)
		browser.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // ctrl-C ends the console, not the browser
		if err = browser.Start(); err != nil {
			continue
		}
		go func() {
			if err := browser.Wait(); err != nil && (i == len(commands)-1 || startBrowser(a, commands[i+1:]) != nil) {
				a.Infof("note: %s: %v; paste the address into a browser", command[0], err)
			}
		}()
		break
	}
	return err
}

// browserCommands returns the commands that open a file, by the value of $BROWSER: a list with colons, in which
// a command may have arguments. The file takes the place of %s, or else comes last.
func browserCommands(list, file string) (commands [][]string) {
	if isProgram(list) { // its name may have colons
		return [][]string{{list, file}}
	}
	for _, words := range splitCommands(list) {
		if whole := strings.Join(words, " "); isProgram(whole) { // a name with blanks, as on macOS
			words = []string{whole}
		}
		if !slices.ContainsFunc(words, func(word string) bool { return strings.Contains(word, "%s") }) {
			words = append(words, "%s")
		}
		for i := range words {
			words[i] = strings.ReplaceAll(words[i], "%s", file)
		}
		commands = append(commands, words)
	}
	switch {
	case commands != nil:
		return commands
	case runtime.GOOS == "darwin":
		return [][]string{{"open", file}}
	}
	return [][]string{{"xdg-open", file}}
}

func isProgram(name string) bool {
	_, err := exec.LookPath(name)
	return err == nil
}

// splitCommands splits a list at colons, and each command at blanks. Quotes and a backslash keep these
// in a word. Nothing is expanded.
func splitCommands(list string) (commands [][]string) {
	var words []string
	var word []byte // nil between words
	var quote byte
	flush := func(command bool) {
		if word != nil {
			words, word = append(words, string(word)), nil
		}
		if command && words != nil {
			commands, words = append(commands, words), nil
		}
	}
	for i := 0; i < len(list); i++ {
		switch c := list[i]; {
		case c == '\\' && quote != '\'' && i+1 < len(list):
			i++
			word = append(word, list[i])
		case quote != 0 && c == quote:
			quote = 0
		case quote == 0 && (c == '"' || c == '\''):
			quote, word = c, append([]byte{}, word...)
		case quote == 0 && (c == ':' || c == ' ' || c == '\t'):
			flush(c == ':')
		default:
			word = append(word, c)
		}
	}
	flush(true)
	return commands
}
