//go:build linux

// Package pcsctest runs a private PC/SC service: a pcscd with any number of virtual readers, and emulated
// cards in them. It is for tests and demonstrations. Its API may change in any release.
//
// PC/SC is the standard interface to smart card readers, and pcscd is the daemon that implements it on Linux.
// Call [Start], insert cards with [Rig.Plug], and set the environment variable PCSCLITE_CSOCK_NAME to [Rig.Socket]
// for the programs that use the cards.
//
// The package requires root and the Debian packages pcscd, vsmartcard-vpcd, iproute2 and util-linux. The virtual
// reader driver, vpcd, accepts a card from anyone who can connect to it, so pcscd runs in private network and mount
// namespaces. The child processes exit when [Rig.Close] is called or the calling process exits.
//
//	rig, err := pcsctest.Start(2)
//	defer rig.Close()
//	pull, err := rig.Plug(ctx, 0, card)
package pcsctest

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const (
	driver    = "/usr/lib/pcsc/drivers/serial/libifdvpcd.so"
	firstPort = 0x8C7B           // of the first reader; each driver uses two ports
	timeout   = 20 * time.Second // for starting or ending something
)

// Rig is a private pcscd with virtual readers. It is not safe for concurrent use.
type Rig struct {
	dir         string
	holder      *exec.Cmd // keeps the namespaces
	holderStdin io.Closer
	daemon      *exec.Cmd
	exited      chan struct{} // closed when daemon has ended
	used        map[int]bool  // readers that have had a card
}

// Start starts a pcscd with the given number of empty readers. If a prerequisite is missing, the error names it.
// The caller must close the returned Rig.
func Start(readers int) (*Rig, error) {
	if os.Getuid() != 0 {
		return nil, errors.New("pcsctest: run it as root: it makes namespaces")
	}
	for _, tool := range []string{"unshare", "nsenter", "ip", "mount", "pcscd"} {
		if _, err := exec.LookPath(tool); err != nil {
			return nil, fmt.Errorf(
				"pcsctest: %s is not installed (Debian: pcscd vsmartcard-vpcd iproute2 util-linux)", tool)
		}
	}
	library, err := os.ReadFile(driver)
	if err != nil {
		return nil, fmt.Errorf("pcsctest: vpcd is not installed (Debian: vsmartcard-vpcd): %w", err)
	}
	r := &Rig{used: map[int]bool{}}
	if r.dir, err = os.MkdirTemp("", "pcsctest"); err != nil {
		return nil, fmt.Errorf("pcsctest: %w", err)
	}
	err = r.configure(readers, library)
	if err == nil {
		err = r.createNamespaces()
	}
	if err == nil {
		err = r.StartDaemon()
	}
	if err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return r, nil
}

// configure writes a reader.conf with an entry for each reader. Each reader has its own copy of
// the driver, since a driver keeps the state of one device only.
func (r *Rig) configure(readers int, library []byte) error {
	for _, dir := range []string{"run", "conf"} {
		if err := os.Mkdir(filepath.Join(r.dir, dir), 0o755); err != nil {
			return err
		}
	}
	for n := range readers {
		copied := filepath.Join(r.dir, fmt.Sprintf("driver%d.so", n))
		if err := os.WriteFile(copied, library, 0o755); err != nil {
			return err
		}
		entry := fmt.Sprintf("FRIENDLYNAME \"%s\"\nDEVICENAME /dev/null:0x%X\nLIBPATH %s\nCHANNELID 0x%X\n",
			Reader(n), port(n), copied, port(n))
		if err := os.WriteFile(filepath.Join(r.dir, "conf", fmt.Sprintf("reader%d", n)),
			[]byte(entry), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// Reader returns the prefix of the PC/SC name of reader n, counted from 0.
func Reader(n int) string { return fmt.Sprintf("Virtual %c", 'A'+n) }

func port(n int) int { return firstPort + 2*n }

// createNamespaces creates the network and mount namespaces for pcscd. A child process keeps them alive until its
// stdin is closed, which happens at the latest when this process exits.
func (r *Rig) createNamespaces() error {
	const script = `ip link set lo up && mkdir -p /run/pcscd && mount --bind "$1" /run/pcscd && echo up && exec cat`
	r.holder = exec.Command("unshare", "--net", "--mount", "sh", "-c", script, "sh", filepath.Join(r.dir, "run"))
	var stderr strings.Builder
	r.holder.Stderr = &stderr
	in, err := r.holder.StdinPipe()
	if err != nil {
		return err
	}
	out, err := r.holder.StdoutPipe()
	if err != nil {
		return err
	}
	if err := r.holder.Start(); err != nil {
		return err
	}
	r.holderStdin = in
	if line, _ := bufio.NewReader(out).ReadString('\n'); line != "up\n" {
		_ = r.holder.Wait()
		return fmt.Errorf("pcsctest: no namespaces: %s", strings.TrimSpace(stderr.String()))
	}
	return nil
}

// Socket returns the path of pcscd's socket: the value for PCSCLITE_CSOCK_NAME.
func (r *Rig) Socket() string { return filepath.Join(r.dir, "run", "pcscd.comm") }

// StartDaemon restarts pcscd after [Rig.StopDaemon] and waits until its socket exists.
func (r *Rig) StartDaemon() error {
	r.daemon = exec.Command("nsenter", "-t", fmt.Sprint(r.holder.Process.Pid), "-n", "-m", "--",
		"pcscd", "--foreground", "--critical", "--config", filepath.Join(r.dir, "conf"))
	r.daemon.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := r.daemon.Start(); err != nil {
		return fmt.Errorf("pcsctest: pcscd: %w", err)
	}
	daemon, exited := r.daemon, make(chan struct{})
	r.exited = exited
	go func() {
		_ = daemon.Wait()
		close(exited)
	}()
	for deadline := time.Now().Add(timeout); ; {
		if _, err := os.Stat(r.Socket()); err == nil {
			return nil
		}
		select {
		case <-exited:
			return fmt.Errorf("pcsctest: pcscd ended: %v", daemon.ProcessState)
		case <-time.After(5 * time.Millisecond):
		}
		if time.Now().After(deadline) {
			return errors.New("pcsctest: pcscd does not listen")
		}
	}
}

// StopDaemon kills pcscd, simulating a crash, and waits for it to exit. It does nothing if pcscd is already stopped.
func (r *Rig) StopDaemon() {
	if r.daemon == nil {
		return
	}
	r.daemon.Process.Kill()
	<-r.exited
	r.daemon = nil
	os.Remove(r.Socket()) // so that StartDaemon waits for a new one
}

// Close stops the rig's processes and deletes its temporary files.
func (r *Rig) Close() error {
	r.StopDaemon()
	if r.holderStdin != nil {
		r.holderStdin.Close()
		_ = r.holder.Wait()
	}
	return os.RemoveAll(r.dir)
}
