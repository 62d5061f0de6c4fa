package secret

import (
	"bufio"
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// openTerminal returns the two ends of a new pseudo-terminal.
func openTerminal(t *testing.T) (keyboard, terminal *os.File) {
	t.Helper()
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(t, err)
	t.Cleanup(func() { keyboard.Close() })
	must(t, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	must(t, err)
	terminal, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	must(t, err)
	t.Cleanup(func() { terminal.Close() })
	return keyboard, terminal
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// The terminal's output is stopped, so the question is never shown before the echo is off.
func TestEchoIsOffBeforeTheQuestion(t *testing.T) {
	keyboard, terminal := openTerminal(t)
	fd := int(terminal.Fd())
	must(t, unix.IoctlSetInt(fd, unix.TCXONC, unix.TCOOFF))
	answered := make(chan error, 1)
	go func() {
		_, err := promptLine(terminal, "PIN")
		answered <- err
	}()
	for deadline := time.Now().Add(20 * time.Second); ; runtime.Gosched() {
		state, err := unix.IoctlGetTermios(fd, unix.TCGETS)
		if must(t, err); state.Lflag&unix.ECHO == 0 {
			break
		}
		if time.Now().After(deadline) {
			t.Error("the question is written while the terminal still echoes")
			break
		}
	}
	must(t, unix.IoctlSetInt(fd, unix.TCXONC, unix.TCOON))
	_, err := keyboard.WriteString("123456\n")
	must(t, err)
	must(t, <-answered)
}

// Whatever the prompt leaves in the terminal's input queue is read by the shell as commands.
func TestAPastedCopyIsNotLeftToTheShell(t *testing.T) {
	const (
		comment   = "# keycustodian: seal secret\n"
		firstLine = "0001 0203 0405 0607 b71b\n"
		rest      = "0809 0a0b 0c0d 0e0f 6ccd\n1011 1213 1415 1617 51bb\n1819 1a1b 1c1d 1e1f db61\n"
	)
	digits := strings.Join(strings.Fields(firstLine+rest), "")
	rawKey := "#" + strings.Repeat("x", KeySize-1)
	for name, test := range map[string]struct{ pasted, want string }{
		"only the digits":          {firstLine + rest, digits},
		"with the comment":         {comment + firstLine + rest, digits},
		"indented comment":         {"  " + comment + firstLine + rest, digits},
		"blank line":               {comment + "\n" + firstLine + rest, ""},
		"incomplete first line":    {firstLine[1:] + rest, strings.TrimSpace(firstLine[1:])},
		"a key that begins with #": {rawKey + "\n", rawKey},
	} {
		t.Run(name, func(t *testing.T) {
			keyboard, terminal := openTerminal(t)
			_, err := keyboard.WriteString(test.pasted)
			must(t, err)
			got, err := promptKey(terminal, "seal secret")
			if string(got) != test.want || (err != nil) != (test.want == "") {
				t.Errorf("the prompt returned %d bytes, want %d: %v", len(got), len(test.want), err)
			}

			_, err = keyboard.WriteString("next command\n")
			must(t, err)
			next, err := bufio.NewReader(terminal).ReadString('\n')
			must(t, err)
			if next != "next command\n" {
				t.Error("a line of the copy is left in the input queue")
			}
		})
	}
}
