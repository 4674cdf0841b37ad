//! Reads AlterConfigs 2 as sarama 1.60 writes it: without the tagged fields after each setting.
//!
//! Nothing in a request marks its layout, and a request in one layout can be the start of another
//! request in the other layout. Only the end of the frame distinguishes them. So this is the only
//! request that trailing bytes can change.

use super::decode::{Decode, DecodeError, Reader};
use super::messages::{AlterConfigsRequest, AlterConfigsResource, AlterableConfig};

/// Takes sarama's layout only if that fills the frame exactly, and the regular one does not.
pub(super) fn decode_alter_configs(mut reader: Reader) -> Result<AlterConfigsRequest, DecodeError> {
    let mut second_reader = reader.clone();
    let regular = AlterConfigsRequest::decode(&mut reader);
    if regular.is_ok() && reader.is_at_end() {
        return regular;
    }
    match decode_untagged(&mut second_reader) {
        Ok(request) if second_reader.is_at_end() => Ok(request),
        _ => regular,
    }
}

fn decode_untagged(reader: &mut Reader) -> Result<AlterConfigsRequest, DecodeError> {
    let resources = Vec::<Resource>::decode(reader)?.into_iter().map(|one| one.0).collect();
    let validate_only = bool::decode(reader)?;
    reader.skip_tagged_fields()?;
    Ok(AlterConfigsRequest { resources, validate_only })
}

struct Resource(AlterConfigsResource);

impl Decode for Resource {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let resource_type = i8::decode(reader)?;
        let resource_name = String::decode(reader)?;
        let configs = Vec::<Setting>::decode(reader)?.into_iter().map(|one| one.0).collect();
        reader.skip_tagged_fields()?;
        Ok(Resource(AlterConfigsResource { resource_type, resource_name, configs }))
    }
}

struct Setting(AlterableConfig);

impl Decode for Setting {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let name = String::decode(reader)?;
        Ok(Setting(AlterableConfig { name, value: Decode::decode(reader)? }))
    }
}
