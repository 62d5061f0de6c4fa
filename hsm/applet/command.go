package applet

// command is a parsed command APDU (application protocol data unit, ISO 7816-4). Its four-byte
// header holds the class and instruction, which identify the operation, and two parameters.
type command struct {
	class, instruction, p1, p2 byte
	data                       []byte
	expectedLength             int // maximum length of the response data (Le)
}

// parseCommand parses a command APDU with short or extended length fields. It returns statusWrongLength
// if the command is too long or its lengths are inconsistent.
//
// ISO 7816-4 defines four cases. The header is followed by nothing (case 1), the expected response
// length (case 2), length-prefixed data (case 3), or both the data and the expected length (case 4).
// A short length field is one byte. Extended length fields are two bytes, and a zero byte after
// the header announces them.
func parseCommand(b []byte) (command, error) {
	if len(b) < 4 || len(b) > maxCommand {
		return command{}, statusWrongLength
	}
	c := command{class: b[0], instruction: b[1], p1: b[2], p2: b[3]}
	body := b[4:]
	switch {
	case len(body) == 0: // case 1
		return c, nil
	case len(body) == 1: // case 2, short
		c.expectedLength = orMaximum(int(body[0]), 256)
		return c, nil
	case body[0] != 0: // case 3 and 4, short
		n := int(body[0])
		return c.withData(body[1:], n, 1)
	case len(body) == 3: // case 2, extended
		c.expectedLength = orMaximum(int(body[1])<<8|int(body[2]), 65536)
		return c, nil
	case len(body) > 3: // case 3 and 4, extended
		n := int(body[1])<<8 | int(body[2])
		if n == 0 {
			return command{}, statusWrongLength
		}
		return c.withData(body[3:], n, 2)
	}
	return command{}, statusWrongLength
}

// withData returns c with the first n bytes of rest as its data. Any remaining bytes must encode
// the expected response length in exactly lengthBytes bytes.
func (c command) withData(rest []byte, n, lengthBytes int) (command, error) {
	if n > len(rest) {
		return command{}, statusWrongLength
	}
	c.data, rest = rest[:n:n], rest[n:]
	switch {
	case len(rest) == 0:
	case len(rest) == 1 && lengthBytes == 1:
		c.expectedLength = orMaximum(int(rest[0]), 256)
	case len(rest) == 2 && lengthBytes == 2:
		c.expectedLength = orMaximum(int(rest[0])<<8|int(rest[1]), 65536)
	default:
		return command{}, statusWrongLength
	}
	return c, nil
}

// orMaximum decodes an expected length, in which zero stands for the maximum.
func orMaximum(n, maximum int) int {
	if n == 0 {
		return maximum
	}
	return n
}
