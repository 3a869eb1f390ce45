package backup

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// A manifest may carry the cluster's configuration. In the stored format it has a checksum of its own, and that of the
// manifest leaves it out.

// SetConfiguration adds the configuration of the cluster to a manifest that is about to be written.
func (m *Manifest) SetConfiguration(c *pb.BackupConfiguration) (err error) {
	m.ConfigurationJSON, err = protojson.MarshalOptions{UseProtoNames: true}.Marshal(c)
	return err
}

// Configuration returns nil if the backup has none.
func (m *Manifest) Configuration() (*pb.BackupConfiguration, error) {
	if m.ConfigurationJSON == nil {
		return nil, nil
	}
	c := new(pb.BackupConfiguration)
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(m.ConfigurationJSON, c); err != nil {
		return nil, damaged("the configuration in backup "+m.ID, "%v", err)
	}
	return c, nil
}

// configurationChecksum includes the checksum of the manifest, and is empty without a configuration.
func (m *Manifest) configurationChecksum() string {
	if m.ConfigurationJSON == nil {
		return ""
	}
	compact, _ := json.Marshal(m.ConfigurationJSON) // it is valid JSON
	return fmt.Sprintf("%x", sha256.Sum256(append(compact, m.SHA256...)))
}
