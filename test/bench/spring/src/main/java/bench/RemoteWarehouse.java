package bench;

import java.util.List;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.annotation.Profile;
import org.springframework.http.MediaType;
import org.springframework.stereotype.Service;
import org.springframework.web.client.RestClient;

/** Calls the service that has the warehouse's database. */
@Service
@Profile("sales")
class RemoteWarehouse implements Warehouse {
    private final RestClient http;

    RemoteWarehouse(RestClient.Builder builder, @Value("${bench.warehouse}") String url) {
        http = builder.baseUrl(url).build();
    }

    @Override
    public List<Sale> sell(Order order) {
        return List.of(http.post()
                .uri(PATH)
                .contentType(MediaType.APPLICATION_JSON)
                .body(order)
                .retrieve()
                .requiredBody(Sale[].class));
    }
}
