//go:build !linux

package backup

import "os"

func writeThrough(file *os.File, chunk []byte) error {
	_, err := file.Write(chunk)
	return err
}

func preallocate(*os.File, int) {}
