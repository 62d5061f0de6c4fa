package console

import (
	"cmp"
	"fmt"
	"html"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// openBrowser opens an address that contains a secret. Every user can read the arguments of a
// process, so the browser gets a private file that leads there. remove deletes that file; it is
// never nil.
func openBrowser(a *cli.App, address string) (remove func(), err error) {
	folder, err := os.MkdirTemp("", "nodectl-console-")
	if err != nil {
		return func() {}, err
	}
	remove = func() { os.RemoveAll(folder) }
	path := filepath.Join(folder, "open.html")
	page := fmt.Sprintf(`<!doctype html><meta http-equiv="refresh" content="0;url=%s"><title>keycustodian</title><a href="%[1]s">Open the console</a>`,
		html.EscapeString(address))
	if err := cli.WritePrivate(path, []byte(page)); err != nil {
		return remove, err
	}
	desktop := "xdg-open"
	if runtime.GOOS == "darwin" {
		desktop = "open"
	}
	browser := exec.Command(cmp.Or(a.Getenv("BROWSER"), desktop), path)
	browser.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // ctrl-C ends the console, not the browser
	if err := browser.Start(); err != nil {
		return remove, err
	}
	go func() {
		if err := browser.Wait(); err != nil {
			a.Say("note: %s: %v; paste the address into a browser", browser.Args[0], err)
		}
	}()
	return remove, nil
}
