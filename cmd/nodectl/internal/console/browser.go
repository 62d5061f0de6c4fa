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

// openBrowser opens a URL that contains a secret. Any user can read the arguments of a process, so the browser
// receives the path of a private file that redirects to the URL. The function remove deletes that file. It is never
// nil, even after an error.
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

// startBrowser starts the first of the commands that can be started, and does not wait for it. If that process
// later exits with an error, the remaining commands are tried in the background.
func startBrowser(a *cli.App, commands [][]string) (err error) {
	for i, command := range commands {
		browser := exec.Command(command[0], command[1:]...)
		browser.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // so that Ctrl-C does not stop the browser too
		if err = browser.Start(); err != nil {
			continue
		}
		go func() {
			exitErr := browser.Wait()
			// Ctrl-C stops the console, and also reaches a browser command that is still running.
			status, _ := browser.ProcessState.Sys().(syscall.WaitStatus)
			if exitErr == nil || status.Signal() == syscall.SIGINT {
				return
			}
			if remaining := commands[i+1:]; len(remaining) > 0 {
				if err := startBrowser(a, remaining); err == nil {
					return
				}
			}
			a.Infof("note: browser command %s failed: %v; paste the address into a browser", command[0], exitErr)
		}()
		return nil
	}
	return err
}

// browserCommands returns the candidate commands for opening file. list is the value of $BROWSER: commands, with
// optional arguments, separated by colons. file replaces each %s, or is appended if there is none. An empty list
// selects the desktop's default browser.
func browserCommands(list, file string) (commands [][]string) {
	if isProgram(list) { // a program's path may contain colons
		return [][]string{{list, file}}
	}
	for _, words := range splitCommands(list) {
		if whole := strings.Join(words, " "); isProgram(whole) { // a path with spaces, as on macOS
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

// splitCommands splits list into commands at colons, and each command into words at spaces and tabs. Quotes and
// backslashes escape these separators. No shell expansion is performed.
func splitCommands(list string) (commands [][]string) {
	var words []string
	var word []byte // nil between words
	var quote byte  // the opening quote character, or 0 outside quotes
	// flush completes the current word and, if separator is a colon, the current command.
	flush := func(separator byte) {
		if word != nil {
			words, word = append(words, string(word)), nil
		}
		if separator == ':' && words != nil {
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
			quote, word = c, append([]byte{}, word...) // not nil, so that empty quotes form a word
		case quote == 0 && (c == ':' || c == ' ' || c == '\t'):
			flush(c)
		default:
			word = append(word, c)
		}
	}
	flush(':')
	return commands
}
