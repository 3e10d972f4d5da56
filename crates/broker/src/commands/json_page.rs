//! [`PageJson`]: a page of history on its way to the HTTP API. Large bodies take too long to encode on a
//! shard, so the API does that.

use crate::http::BodyEncoding;
use multibeam_model::body::SharedBody;

/// JSON in which the fields with large bodies are still missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PageJson {
    pub json: Vec<u8>,
    /// Each with the byte offset of its field in `json`.
    pub bodies: Vec<(usize, SharedBody)>,
}

impl PageJson {
    /// Adds the field of a large body at the end.
    pub fn push_body(&mut self, body: SharedBody) {
        self.bodies.push((self.json.len(), body));
    }

    /// Adds other JSON at the end, with its missing fields.
    pub fn append(&mut self, other: Self) {
        let start = self.json.len();
        self.json.extend_from_slice(&other.json);
        self.bodies.extend(other.bodies.into_iter().map(|(at, body)| (start + at, body)));
    }

    /// An upper bound for the length of [`PageJson::finish`].
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        // The name of the field and its punctuation. No body is more than doubled, see `encoding_of`.
        const FIELD_BYTES: usize = 16;
        self.json.len() + self.bodies.iter().map(|(_, body)| FIELD_BYTES + 2 * body.len()).sum::<usize>()
    }

    /// The complete JSON. It takes time in proportion to the large bodies.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        if self.bodies.is_empty() {
            return self.json;
        }
        let mut out = Vec::with_capacity(self.bytes_max());
        let mut copied = 0;
        for (at, body) in &self.bodies {
            out.extend_from_slice(&self.json[copied..*at]);
            copied = *at;
            let encoding = encoding_of(body);
            // This also writes the opening quote of the value.
            encoding.write_name(&mut out);
            encoding.write(body, &mut out);
            out.push(b'"');
        }
        out.extend_from_slice(&self.json[copied..]);
        out.shrink_to_fit();
        out
    }
}

/// A control character takes up to six bytes in a string. Base64 is used if the text could be more than twice
/// as long as the body.
fn encoding_of(body: &[u8]) -> BodyEncoding {
    let escape_bytes = |byte: &u8| match byte {
        b'"' | b'\\' => 1,
        ..b' ' => 5,
        _ => 0,
    };
    let is_text = str::from_utf8(body).is_ok() && body.iter().map(escape_bytes).sum::<usize>() <= body.len();
    if is_text { BodyEncoding::Text } else { BodyEncoding::Base64 }
}
