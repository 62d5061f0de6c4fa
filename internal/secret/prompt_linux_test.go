package secret

import (
	"fmt"
	"os"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// The terminal's output is stopped, so the question is never shown before the echo is off.
func TestEchoIsOffBeforeTheQuestion(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(err)
	defer keyboard.Close()
	must(unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	must(err)
	terminal, err := os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	must(err)
	defer terminal.Close()
	fd := int(terminal.Fd())
	must(unix.IoctlSetInt(fd, unix.TCXONC, unix.TCOOFF))
	answered := make(chan error, 1)
	go func() {
		_, err := promptLine(terminal, "PIN")
		answered <- err
	}()
	for deadline := time.Now().Add(20 * time.Second); ; runtime.Gosched() {
		state, err := unix.IoctlGetTermios(fd, unix.TCGETS)
		if must(err); state.Lflag&unix.ECHO == 0 {
			break
		}
		if time.Now().After(deadline) {
			t.Error("the question is written while the terminal still echoes")
			break
		}
	}
	must(unix.IoctlSetInt(fd, unix.TCXONC, unix.TCOON))
	_, err = keyboard.WriteString("123456\n")
	must(err)
	must(<-answered)
}
