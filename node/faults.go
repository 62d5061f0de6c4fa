//go:build faults

package node

import (
	"context"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/fault"
)

// In a build with the tag "faults" the environment controls the node, so that a test can
// make it die, lie or fail at a given moment: see also package fault.

// patch wraps the node's clock, files and device.
func (c *Config) patch(files datadir.Files) datadir.Files {
	c.Now = shiftedClock(c.Now)
	if open := c.OpenDevice; open != nil {
		c.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			token, err := open(ctx, seal)
			if err == nil {
				token.Device = mortalDevice{token.Device}
			}
			return token, err
		}
	}
	return mortalFiles{files}
}

// mortalFiles can kill the process before and after every change.
type mortalFiles struct{ datadir.Files }

func (f mortalFiles) change(what, name string, do func() error) error {
	fault.Failpoint("before " + what + " " + name)
	err := do()
	fault.Failpoint("after " + what + " " + name)
	return err
}

func (f mortalFiles) Write(name string, content []byte) error {
	return f.change("write", name, func() error { return f.Files.Write(name, content) })
}

func (f mortalFiles) Append(name string, content []byte) error {
	return f.change("append", name, func() error { return f.Files.Append(name, content) })
}

func (f mortalFiles) Remove(name string) error {
	return f.change("remove", name, func() error { return f.Files.Remove(name) })
}

// mortalDevice can kill the process after every change of the device's keys.
type mortalDevice struct{ hsm.Device }

func (d mortalDevice) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	defer fault.Failpoint("after Generate")
	return d.Device.Generate(ctx, slot, keyType, attributes)
}

func (d mortalDevice) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	defer fault.Failpoint("after Unwrap")
	return d.Device.Unwrap(ctx, slot, blob, attributes)
}

func (d mortalDevice) Delete(ctx context.Context, slot hsm.Slot) error {
	defer fault.Failpoint("after Delete")
	return d.Device.Delete(ctx, slot)
}

// clockOrder names a file with the number of seconds by which this node's clock is wrong.
// It is read at each use of the clock.
const clockOrder = "KEYCUSTODIAN_CLOCK"

func shiftedClock(now func() time.Time) func() time.Time {
	path := os.Getenv(clockOrder)
	if path == "" {
		return now
	}
	return func() time.Time {
		order, err := os.ReadFile(path)
		if err != nil {
			return now()
		}
		seconds, err := strconv.Atoi(strings.TrimSpace(string(order)))
		if err != nil {
			return now()
		}
		return now().Add(time.Duration(seconds) * time.Second)
	}
}
