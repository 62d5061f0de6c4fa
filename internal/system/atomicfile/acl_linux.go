package atomicfile

import "golang.org/x/sys/unix"

const (
	aclAttribute     = "system.posix_acl_access"
	maxAttributeSize = 64 << 10
)

// copyACL sets the POSIX ACL of f to that of the file at source. If source has none, copyACL removes the ACL that f may
// have inherited from its directory.
func (f *File) copyACL(source string) error {
	acl := make([]byte, maxAttributeSize)
	size, err := unix.Getxattr(source, aclAttribute, acl)
	if err == nil {
		return unix.Fsetxattr(int(f.Fd()), aclAttribute, acl[:size], 0)
	}
	if err == unix.ENODATA {
		// Some sandboxes forbid the removal, so it is only attempted if there is an ACL.
		if _, err = unix.Fgetxattr(int(f.Fd()), aclAttribute, nil); err == nil {
			return unix.Fremovexattr(int(f.Fd()), aclAttribute)
		}
	}
	if err == unix.ENODATA || err == unix.ENOTSUP {
		return nil
	}
	return err
}
