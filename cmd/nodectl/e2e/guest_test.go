package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testcache"
)

// The releases of Debian that guests run.
const debian12, debian13 = "bookworm", "trixie"

// guestPackages lists what a guest of each release has besides a minimal Debian. Debian 13's pcscd depends on polkit.
var guestPackages = map[string][]string{
	debian12: {"systemd"},
	debian13: {"systemd", "libpcsclite1", "nginx", "openssl", "p11-kit-modules", "libengine-pkcs11-openssl", "pcscd", "vsmartcard-vpcd"},
}

// guestImage returns a folder with a Debian system. It needs the network the first time.
func guestImage(t *testing.T, release string) string {
	t.Helper()
	packages := guestPackages[release]
	return testcache.Path(t, "debian-"+release+"-"+runtime.GOARCH+"-"+strings.Join(packages, "+"), func(folder string) {
		mustRun(t, `../../../docker/debian.sh "$1" "$2" "$3"
mkdir -m 755 "$4"
tar -C "$4" --exclude './dev/*' -xf "$1"`, filepath.Join(t.TempDir(), "debian.tar"), strings.Join(packages, ","), release, folder)
	})
}

// mustRun runs a script on this machine.
func mustRun(t *testing.T, script string, args ...string) {
	t.Helper()
	if said, err := exec.Command("sh", append([]string{"-euc", script, "sh"}, args...)...).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, said)
	}
}

// guest is a Debian system with a running systemd, in systemd-nspawn. It has its own /dev and cgroups, and can change neither
// sysctls nor the clock. It shares the network of the test's process, which must have its own, and its own mounts.
type guest struct {
	pid       string // of its systemd, while it runs
	switchOff func()
}

// prepareGuest makes the root of a guest in memory, on top of the image. Nothing of Debian's is enabled there.
const prepareGuest = `cd "$1"
mount -t tmpfs guest .
cd "$1"
mkdir -m 755 upper work root
mount -t overlay guest -o "lowerdir=$2,upperdir=upper,workdir=work" root
rm -r root/etc/systemd/system/*.wants
echo 'APT::Get::Assume-Yes "true"; quiet "1"; Binary::apt::DPkg::Progress-Fancy "false";' > root/etc/apt/apt.conf.d/answer
mkdir root/media/usb
mount -t tmpfs -o mode=755 stick root/media/usb`

// boot makes a place a guest, whose node has this IP address. It is switched off when the test ends.
func (p *place) boot(image, address string) {
	t := p.site.t
	t.Helper()
	disk := t.TempDir()
	t.Cleanup(func() { syscall.Unmount(disk, syscall.MNT_DETACH) })
	mustRun(t, prepareGuest+"\nip address add \"$3\" dev lo", disk, image, address)
	log, err := os.Create(filepath.Join(disk, "log"))
	p.site.must(err)
	defer log.Close()
	// nspawn has a /run of its own for its locks. It is the first process of its namespace, so the guest ends with it.
	// Without CAP_IPC_LOCK, nspawn blocks the system calls with which a node locks memory.
	const start = `for group; do echo $$ > "$group/cgroup.procs"; done
mount -t tmpfs run /run
mount -t proc proc /proc
exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=pipe --link-journal=no --resolv-conf=off --timezone=off \
	--capability=CAP_IPC_LOCK --directory root --machine "$NAME" --bind "$SITE" \
	systemd.unit=multi-user.target systemd.mask=console-getty.service systemd.mask=timers.target`
	cmd := exec.Command("sh", append([]string{"-euc", start, "sh"}, newCgroups(t, p.name)...)...)
	cmd.Dir, cmd.Env = disk, []string{"PATH=" + os.Getenv("PATH"), "NAME=" + p.name, "SITE=" + p.site.dir}
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID, Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	p.site.must(proctest.StartChild(cmd))
	ended := make(chan struct{})
	go func() { cmd.Wait(); close(ended) }()
	p.guest = &guest{switchOff: func() {
		cmd.Process.Kill()
		<-ended
		p.guest.pid = ""
	}}
	t.Cleanup(func() {
		if t.Failed() && p.guest.pid != "" {
			journal, _ := p.guest.command("journalctl", "--no-pager", "--lines=40").CombinedOutput()
			t.Logf("the journal of %s:\n%s", p.name, journal)
		}
		p.guest.switchOff()
	})
	proctest.Eventually(t, "systemd runs in "+p.name, func(context.Context) error {
		if !proctest.IsOpen(ended) {
			said, _ := os.ReadFile(log.Name())
			t.Fatalf("systemd-nspawn has ended:\n%s", said)
		}
		return p.guest.find(cmd.Process.Pid)
	})
	p.node.Addr, p.node.APIAddress = address+":7400", "unix:"+p.guest.path("/run/keycustodian/socket")
	p.transitAddress = address + ":8200"
	p.run("systemctl is-system-running --wait")
}

// find looks for the guest's systemd below systemd-nspawn.
func (g *guest) find(nspawn int) error {
	children, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", nspawn))
	for _, pid := range strings.Fields(string(children)) {
		if _, err = os.Stat("/proc/" + pid + "/root/run/systemd/private"); err == nil {
			g.pid = pid
			return nil
		}
	}
	return errors.Join(errors.New("systemd does not listen"), err)
}

// path returns the path by which the test reaches a file of the guest.
func (g *guest) path(name string) string { return "/proc/" + g.pid + "/root" + name }

func (g *guest) command(args ...string) *exec.Cmd {
	return exec.Command("nsenter", append([]string{"--target", g.pid, "--mount", "--uts", "--ipc", "--pid", "--cgroup"}, args...)...)
}

// newCgroups makes a cgroup below that of this process, in each hierarchy that systemd writes to. They are removed when the test ends.
func newCgroups(t *testing.T, name string) (groups []string) {
	t.Helper()
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		t.Fatal(err)
	}
	for mount, hierarchy := range map[string]string{"": "", "unified": "", "systemd": "name=systemd"} {
		found := regexp.MustCompile(`(?m)^\d+:` + hierarchy + `:(.*)$`).FindSubmatch(own)
		if _, err := os.Stat(filepath.Join("/sys/fs/cgroup", mount, "cgroup.procs")); err != nil || found == nil {
			continue
		}
		group := filepath.Join("/sys/fs/cgroup", mount, string(found[1]), fmt.Sprintf("keycustodian-test-%d-%s", os.Getpid(), name))
		if err := os.Mkdir(group, 0o755); err != nil {
			t.Fatal(err)
		}
		groups = append(groups, group)
		t.Cleanup(func() { mustRun(t, `find "$1" -depth -type d -exec rmdir {} +`, group) })
	}
	return groups
}
