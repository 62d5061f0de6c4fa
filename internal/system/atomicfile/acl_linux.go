package atomicfile

import (
	"io/fs"

	"golang.org/x/sys/unix"
)

const (
	aclAttribute     = "system.posix_acl_access"
	maxAttributeSize = 64 << 10

	// The attribute is a header followed by entries. An entry begins with its tag and its permissions, which have two
	// bytes each, little endian.
	aclHeaderSize, aclEntrySize = 4, 8
	aclTagOwningGroup           = 4
)

// copyACL sets the POSIX ACL of f to that of the file at source, with the permissions of the owning group limited to
// groupLimit (0 to 7). If source has no ACL, copyACL removes the ACL that f may have inherited from its directory.
func (f *File) copyACL(source string, groupLimit fs.FileMode) (copied bool, err error) {
	acl := make([]byte, maxAttributeSize)
	size, err := unix.Getxattr(source, aclAttribute, acl)
	switch err {
	case nil:
		for entry := aclHeaderSize; entry+aclEntrySize <= size; entry += aclEntrySize {
			if acl[entry] == aclTagOwningGroup {
				acl[entry+2] &= byte(groupLimit) // the low byte of the permissions
			}
		}
		return true, unix.Fsetxattr(int(f.Fd()), aclAttribute, acl[:size], 0)
	case unix.ENODATA: // source has no ACL
		// Some sandboxes forbid the removal, so it is only attempted if f has an ACL.
		if _, err = unix.Fgetxattr(int(f.Fd()), aclAttribute, nil); err == nil {
			return false, unix.Fremovexattr(int(f.Fd()), aclAttribute)
		}
	}
	if err == unix.ENODATA || err == unix.ENOTSUP { // neither file has an ACL, or the file system supports none
		return false, nil
	}
	return false, err
}
