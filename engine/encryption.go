package engine

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/convert"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/keyfile"
)

// This file has the API of encryption. storefs.Encrypted encrypts the files, and package convert brings them under the current key.

type (
	// EncryptionStatus says under which keys the files of a store are.
	EncryptionStatus = convert.Status
	// KeyUse is what a store has under one key.
	KeyUse = convert.KeyUse
)

// readKeys reads Options.KeyFile. Its error names the keys that the directory needs, because the operator has to find them.
func (o Options) readKeys() (keyfile.Ring, error) {
	keys, err := keyfile.ReadForStore(o.KeyFile)
	if err == nil {
		return keys, nil
	}
	err = fmt.Errorf("store-key-file: %v", err)
	if s, _ := convert.TakeSurvey(storefs.Dir{FS: storefs.Raw(o.FS), Path: o.Dir}); s != nil && len(s.Missing(nil)) > 0 {
		err = fmt.Errorf("%w; the files need the key %s", err, strings.Join(s.Missing(nil), " and the key "))
	}
	return nil, &OpenError{Code: storeerr.ExitKey, Dir: o.Dir, Err: err}
}

// assembleFiles returns the file system below the guard. A store without a key file uses the disk directly.
func (e *Engine) assembleFiles(keys keyfile.Ring) vfs.FS {
	e.converter = &convert.Converter{Stored: storefs.Raw(e.opts.FS), Keys: keys, State: e.state, Events: e.events, Governor: e.opts.Governor}
	e.unconverted = make(chan struct{}, 1)
	if len(keys) == 0 {
		return e.converter.Stored
	}
	e.converter.Encrypted = storefs.Encrypt(e.converter.Stored, keys)
	return e.converter.Encrypted
}

// HasKeyFile reports whether the store was opened with Options.KeyFile.
func (e *Engine) HasKeyFile() bool { return len(e.converter.Keys) > 0 }

// encrypts reports whether new files are encrypted.
func (e *Engine) encrypts() bool { return e.converter.Keys.Current() != keyfile.None }

// keepConverted converts the files at the start, and again whenever a survey meets a header that has since become unreadable or is lost.
func (e *Engine) keepConverted(ctx context.Context) {
	for {
		e.convertFiles(ctx)
		select {
		case <-e.unconverted:
		case <-ctx.Done():
			return
		}
	}
}

// convertFiles brings all files under the current key. Once all are in clear, it removes the mark of encryption from STORE.
func (e *Engine) convertFiles(ctx context.Context) {
	if !e.converter.Run(ctx) || e.encrypts() {
		return
	}
	e.version.Lock()
	defer e.version.Unlock()
	e.version.encrypted = false
	if err := e.writeMarker(layout.MarkerReady); err != nil {
		e.events.Log(slog.LevelWarn, "cannot record that the store is no longer encrypted; the next start will try again",
			slog.String("error", err.Error()))
	}
}

// Encryption returns under which keys the store's files are, without reading the disk. The bytes under the current key are an
// estimate, and its files are not counted.
func (e *Engine) Encryption() EncryptionStatus {
	_, used := e.DiskStats()
	return e.encryptionOf(used)
}

// encryptionOf is Encryption for a store of so many bytes.
func (e *Engine) encryptionOf(used uint64) EncryptionStatus {
	st := e.converter.Status()
	st.Uses = slices.DeleteFunc(st.Uses, func(u KeyUse) bool { return u.Key == st.Current })
	st.Uses = append(st.Uses, KeyUse{Key: st.Current, Bytes: used - min(used, st.Left())})
	return st
}

// SurveyEncryption is Encryption with exact figures, for which it reads the header of every file.
func (e *Engine) SurveyEncryption() (EncryptionStatus, error) {
	s, err := e.converter.Survey()
	if err != nil {
		return EncryptionStatus{}, fmt.Errorf("read the headers of the store's files: %w", err)
	}
	st := e.converter.Status()
	st.Uses = s.Uses() // the converter may have changed its figures since
	if st.Left() > 0 {
		ctxutil.Poke(e.unconverted)
	}
	return st, nil
}
